"""A private Postfix that keeps its files in a temporary folder and listens on loopback."""

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from testbed.installed import require
from testbed.waiting import STARTUP_TIMEOUT, eventually

PATH = f"{os.environ['PATH']}{os.pathsep}/usr/sbin"

MAIN = """
compatibility_level = 3.6
queue_directory = {folder}/queue
data_directory = {folder}/data
maillog_file = {folder}/log
maillog_file_prefixes = {folder}
inet_interfaces = 127.0.0.1
inet_protocols = ipv4
myhostname = mx.example.com
mydestination =
mynetworks = 127.0.0.0/8
alias_maps =
alias_database =
local_recipient_maps =
disable_dns_lookups = yes
smtp_host_lookup = native
"""

MASTER = """
127.0.0.1:{port} inet n - n - - smtpd
cleanup unix n - n - 0 cleanup
qmgr unix n - n 300 1 qmgr
rewrite unix - - n - - trivial-rewrite
bounce unix - - n - 0 bounce
defer unix - - n - 0 bounce
trace unix - - n - 0 bounce
verify unix - - n - 1 verify
proxymap unix - - n - - proxymap
smtp unix - - n - - smtp
relay unix - - n - - smtp
lmtp unix - - n - - lmtp
error unix - - n - - error
retry unix - - n - - error
discard unix - - n - - discard
anvil unix - - n - 1 anvil
scache unix - - n - 1 scache
postlog unix-dgram n - n - 1 postlogd
"""


@contextmanager
def postfix(port: int, main: str = "", master: str = "") -> Iterator[Path]:
    """Runs Postfix on this port, and yields the path of its log. ``main`` and ``master`` are appended to main.cf and
    master.cf.

    Skips the test unless Postfix is installed and the current user is root."""
    program = shutil.which("postfix", path=PATH)
    if os.geteuid() != 0:
        pytest.skip("only root can start Postfix")
    require("postfix", program is not None)
    folder = Path(tempfile.mkdtemp(prefix="postfix-"))
    try:
        folder.chmod(0o755)
        conf, log = folder / "conf", folder / "log"
        for subfolder in (conf, folder / "queue", folder / "data"):
            subfolder.mkdir()
        shutil.chown(folder / "data", "postfix")
        (conf / "main.cf").write_text(MAIN.format(folder=folder) + main)
        (conf / "master.cf").write_text(MASTER.format(port=port) + master)

        def control(command: str) -> subprocess.CompletedProcess[str]:
            return subprocess.run(
                [program, "-c", str(conf), command], capture_output=True, text=True, timeout=STARTUP_TIMEOUT
            )

        result = control("start")
        try:
            assert result.returncode == 0, result.stderr + (log.read_text() if log.exists() else "")
            yield log
        finally:
            control("stop")
            eventually(lambda: control("status").returncode != 0, "Postfix does not stop")
    finally:
        shutil.rmtree(folder, ignore_errors=True)
