"""A small shell script that terminates a program if the supervisor dies, even by SIGKILL."""

import subprocess
from typing import Final

# The script's stdin closes when the supervisor dies. It then sends SIGTERM to the process group, and SIGKILL after
# the grace period. A line on stdin dismisses it: the group has exited, and its id may soon be reused.
_SCRIPT: Final = """
trap '' INT TERM HUP QUIT
read -r ended && exit 0
kill -TERM "-$1" 2>/dev/null
tenths=$(($2 * 10))
while [ $tenths -gt 0 ] && kill -0 "-$1" 2>/dev/null; do
    tenths=$((tenths - 1))
    sleep 0.1
done
kill -KILL "-$1" 2>/dev/null
exit 0
"""


def guard(group: int, grace: float) -> subprocess.Popen[bytes]:
    """Starts a process that terminates the process group if the supervisor dies: with SIGTERM, and with SIGKILL
    ``grace`` seconds later. Once the group has exited, end it by passing a line to its ``communicate``."""
    return subprocess.Popen(
        ["/bin/sh", "-c", _SCRIPT, "postroom-guard", str(group), str(max(1, round(grace)))],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )
