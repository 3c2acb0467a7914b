"""Runs code in a forked child, which inherits the parent's open connections."""

import faulthandler
import os
import signal
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from testbed.waiting import TIMEOUT


@contextmanager
def in_fork(function: Callable[[], None]) -> Iterator[None]:
    """Calls ``function`` in a forked child while the block runs, and fails the test if the function raises."""
    with TemporaryDirectory() as folder:
        error_file = Path(folder, "error")
        stacks_file = Path(folder, "stacks")
        stacks_file.touch()
        pid = os.fork()
        if pid == 0:
            try:
                faulthandler.register(signal.SIGUSR2, os.open(stacks_file, os.O_WRONLY))
                function()
            except BaseException:  # noqa: BLE001 - the parent raises it
                error_file.write_text(traceback.format_exc())
            os._exit(0)
        try:
            yield
        finally:
            _reap(pid, stacks_file)
        assert not error_file.exists(), error_file.read_text()


def _reap(pid: int, stacks_file: Path) -> None:
    deadline = time.monotonic() + TIMEOUT
    while os.waitpid(pid, os.WNOHANG) == (0, 0):
        if time.monotonic() > deadline:
            os.kill(pid, signal.SIGUSR2)
            time.sleep(1)  # It writes the stacks of its threads, unless it hangs in the fork itself.
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
            raise AssertionError(f"the forked child did not end within {TIMEOUT} s:\n{stacks_file.read_text()}")
        time.sleep(0.01)
