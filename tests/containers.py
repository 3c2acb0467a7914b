"""Runs a script as in a container: in a mount namespace of its own."""

import subprocess
import sys
from pathlib import Path

import pytest

from testbed.waiting import TIMEOUT

CANNOT_MOUNT = 77


def in_container(mounts: str, app: Path, shared: Path, script: str) -> list[str]:
    """Runs the Python script with the path of a database in the folder ``app``, and returns the lines that it prints.
    ``mounts``: commands of the shell, run before it, in which ``$app`` and ``$shared`` are these paths."""
    command = ["unshare", "--map-root-user", "--mount"]
    if sys.platform != "linux" or subprocess.run([*command, "true"], capture_output=True).returncode:
        pytest.skip("this system has no mount namespaces for us")
    run = f'app=$1; shared=$2; shift 2; {mounts} || exit {CANNOT_MOUNT}; exec "$@"'
    done = subprocess.run(
        [*command, "sh", "-c", run, "sh", app, shared, sys.executable, "-c", script, app / "postroom.db"],
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
    )
    if done.returncode == CANNOT_MOUNT:
        pytest.skip(f"this system cannot mount that: {done.stderr}")
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()
