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
def in_fork(work: Callable[[], None]) -> Iterator[None]:
    """Runs ``work`` in a fork of this process beside the body; afterwards, raises what went wrong in it."""
    with TemporaryDirectory() as folder:
        trouble = Path(folder, "trouble")
        stacks = Path(folder, "stacks")
        stacks.touch()
        pid = os.fork()
        if pid == 0:
            try:
                faulthandler.register(signal.SIGUSR2, os.open(stacks, os.O_WRONLY))
                work()
            except BaseException:  # noqa: BLE001 - the parent raises it
                trouble.write_text(traceback.format_exc())
            os._exit(0)
        try:
            yield
        finally:
            _reap(pid, stacks)
        assert not trouble.exists(), trouble.read_text()


def _reap(pid: int, stacks: Path) -> None:
    deadline = time.monotonic() + TIMEOUT
    while os.waitpid(pid, os.WNOHANG) == (0, 0):
        if time.monotonic() > deadline:
            os.kill(pid, signal.SIGUSR2)
            time.sleep(1)  # It writes the stacks of its threads, unless it hangs in the fork itself.
            os.kill(pid, 9)
            os.waitpid(pid, 0)
            raise AssertionError(f"the forked child did not end within {TIMEOUT} s:\n{stacks.read_text()}")
        time.sleep(0.01)
