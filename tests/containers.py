"""Runs a script as in a container: in a mount namespace of its own."""

import subprocess
import sys
from pathlib import Path

import pytest

from testbed.waiting import TIMEOUT

CANNOT_MOUNT = 77


def in_container(mounts: str, app: Path, shared: Path, script: str) -> list[str]:
    """Runs a Python script in a new mount namespace, and returns the lines that it prints.

    The script's argument is the path of a database in the folder ``app``. The shell commands in ``mounts`` run
    first, and can refer to the two folders as ``$app`` and ``$shared``.
    """
    command = ["unshare", "--map-root-user", "--mount"]
    if sys.platform != "linux" or subprocess.run([*command, "true"], capture_output=True).returncode:
        pytest.skip("this system has no mount namespaces for us")
    shell_script = f'app=$1; shared=$2; shift 2; {mounts} || exit {CANNOT_MOUNT}; exec "$@"'
    result = subprocess.run(
        [*command, "sh", "-c", shell_script, "sh", app, shared, sys.executable, "-c", script, app / "postroom.db"],
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
    )
    if result.returncode == CANNOT_MOUNT:
        pytest.skip(f"this system cannot mount that: {result.stderr}")
    assert result.returncode == 0, result.stderr
    return result.stdout.splitlines()
