"""What threads and their subprocesses use."""

import os
import signal
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator

import pytest

from postroom.base.system import process_usage
from postroom.base.system.process_usage import ChildrenMeter, TreeMeter, thread_times

MB = 1 << 20
INTERVAL = 0.05
SPIN = ["sh", "-c", "while :; do :; done"]

FORKS = """
import os, time
shared = b"x" * (60 << 20)
if os.fork() == 0:
    own = b"y" * (20 << 20)
    print(flush=True)
time.sleep(60)
"""

# The child blocks before its exec, because it opens a pipe that has no writer.
SPAWNS = """
import os, sys
data = b"x" * (60 << 20)
print(flush=True)
os.posix_spawn("/bin/true", ["true"], {}, file_actions=[(os.POSIX_SPAWN_OPEN, 0, sys.argv[1], os.O_RDONLY, 0)])
"""

Start = Callable[..., subprocess.Popen]


@pytest.fixture
def start() -> Iterator[Start]:
    """Starts a program, which ends with the test together with its descendants."""
    processes = []

    def start(*command: str) -> subprocess.Popen:
        processes.append(subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True))
        return processes[-1]

    yield start
    for process in processes:
        os.killpg(process.pid, signal.SIGKILL)
        process.communicate()


def mean_cores(pid: int, samples: int) -> float:
    """Returns the cores that the children of a process's main thread want on average."""
    meter = ChildrenMeter(pid)
    cores = []
    measured_at = time.monotonic()
    for _ in range(samples):
        time.sleep(INTERVAL)
        previous, measured_at = measured_at, time.monotonic()
        cores.append(meter.measure(pid, measured_at - previous)[0])
    return statistics.mean(cores)


def test_a_thread_has_run_for_its_cpu_time():
    ran, waited, _ = thread_times(os.getpid(), threading.get_native_id())
    assert ran == pytest.approx(time.thread_time(), abs=0.05)
    assert waited >= 0
    assert thread_times(os.getpid(), 0) is None


def test_a_fork_counts_with_the_memory_that_it_does_not_share(start: Start):
    parent = start(sys.executable, "-S", "-c", FORKS)
    parent.stdout.readline()
    assert 20 * MB <= ChildrenMeter(parent.pid).measure(parent.pid, INTERVAL)[1] < 30 * MB
    assert 80 * MB <= TreeMeter().measure(parent.pid) < 100 * MB


def test_a_child_that_has_not_reached_its_exec_uses_no_memory(start: Start, tmp_path):
    os.mkfifo(tmp_path / "pipe")
    parent = start(sys.executable, "-S", "-c", SPAWNS, str(tmp_path / "pipe"))
    parent.stdout.readline()
    deadline = time.monotonic() + 30
    while not process_usage._children(parent.pid, parent.pid):
        assert time.monotonic() < deadline
        time.sleep(0.005)
    assert ChildrenMeter(parent.pid).measure(parent.pid, INTERVAL) == (0.0, 0)
    assert 60 * MB <= TreeMeter().measure(parent.pid) < 80 * MB


def test_growth_is_seen_between_two_surveys(monkeypatch):
    monkeypatch.setattr(process_usage, "COST_FACTOR", 1e9)
    meter = TreeMeter()
    before = meter.measure(os.getpid())
    data = b"x" * (40 * MB)
    assert meter.measure(os.getpid()) - before == pytest.approx(len(data), abs=10 * MB)


def test_the_children_of_a_thread_that_is_no_longer_measured_are_forgotten(start: Start, monkeypatch):
    parent = start("sh", "-c", "sleep 60 & echo; wait")
    parent.stdout.readline()
    meter = ChildrenMeter(parent.pid)
    meter.measure(parent.pid, INTERVAL)
    assert meter._descendants
    monkeypatch.setattr(process_usage, "FORGET_AFTER", 0.0)
    assert meter.measure(0, INTERVAL) == (0.0, 0)
    assert not meter._descendants


@pytest.mark.slow
@pytest.mark.parametrize("rivals", [0, 3])
@pytest.mark.parametrize(
    ("script", "min_cores", "max_cores"),
    [
        ("while :; do sleep 0.3; done", 0.0, 0.15),
        ("(while :; do :; done) & (while :; do :; done) & wait", 1.7, 2.0),
        ("while :; do sh -c 'i=0; while [ $i -lt 30000 ]; do i=$((i+1)); done'; done", 0.7, 1.1),
    ],
    ids=["waiting", "two computing", "short computing"],
)
def test_children_count_with_the_cores_that_they_want(start: Start, script, min_cores, max_cores, rivals):
    core = str(min(os.sched_getaffinity(0)))
    for _ in range(rivals):
        start("taskset", "-c", core, *SPIN)
    parent = start("taskset", "-c", core, "sh", "-c", script)
    assert min_cores <= mean_cores(parent.pid, samples=40) <= max_cores
