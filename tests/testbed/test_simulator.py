"""The start of a simulation."""

import subprocess
import sys
from pathlib import Path

import pytest

from testbed.waiting import TIMEOUT

FORK_WITH_LOCKED_MUTEX = """
import _sqlite3, ctypes, os, sqlite3, sys
from testbed.simulator import machine

library = ctypes.CDLL(getattr(_sqlite3, "__file__", None))
if not hasattr(library, "sqlite3_mutex_alloc"):
    sys.exit(77)
library.sqlite3_mutex_alloc.restype = ctypes.c_void_p
real_fork = os.fork

def fork_once_with_locked_mutex():
    os.fork = real_fork
    library.sqlite3_mutex_enter(mutex)
    pid = real_fork()
    if pid:
        library.sqlite3_mutex_leave(mutex)
    return pid

def use_sqlite(simulated):
    sqlite3.connect(sys.argv[1]).execute("CREATE TABLE IF NOT EXISTS numbers (number)")
    return simulated.database.execute("SELECT typeof(random())")

machine.REAL_SECONDS = 10
# The global mutexes, from SQLITE_MUTEX_STATIC_MAIN on: https://www.sqlite.org/c3ref/c_mutex_fast.html
for number in (2, 3, 4, 5, 6, 7, 11):
    mutex = ctypes.c_void_p(library.sqlite3_mutex_alloc(number))
    os.fork = fork_once_with_locked_mutex
    assert machine.simulate(use_sqlite) == [("integer",)]
"""


@pytest.mark.slow
def test_a_simulation_runs_although_a_mutex_of_sqlite_is_held_during_its_fork(tmp_path: Path) -> None:
    command = [sys.executable, "-c", FORK_WITH_LOCKED_MUTEX, str(tmp_path / "numbers.db")]
    completed = subprocess.run(
        command, cwd=Path(__file__).parents[2], capture_output=True, text=True, timeout=TIMEOUT
    )
    if completed.returncode == 77:
        pytest.skip("this Python does not export SQLite's functions")
    assert completed.returncode == 0, completed.stderr
