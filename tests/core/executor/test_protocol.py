"""Tests how an executor reacts if its consumer has another version, or is killed."""

import socket
import subprocess
import sys

import pytest

from postroom.base.text.log_lines import LogStyle
from postroom.core.executor.protocol import READ_AT_ONCE, Frames, StartFailed, Up, frame
from postroom.core.executor.scoreboard import new_scoreboard_file
from testbed.waiting import TIMEOUT

FLAGS_OF_0_7 = {"processes": None, "threads": None, "concurrency": None, "cores": 2, "adapts": True}
START_OF_0_1 = [1, "shop", {}, [], False]
START_OF_0_7 = [*START_OF_0_1, LogStyle(), 27, True, [], FLAGS_OF_0_7, False, False]


@pytest.mark.medium
@pytest.mark.parametrize("start", [START_OF_0_1, START_OF_0_7], ids=["0.1", "0.7"])
def test_an_executor_refuses_a_consumer_of_another_version(start):
    """One that goes on while Postroom is updated has an older protocol than the executors that it starts."""
    consumer, inherited = socket.socketpair()
    fds = (inherited.fileno(), new_scoreboard_file())
    command = [sys.executable, "-m", "postroom.core.executor", *map(str, fds)]
    with consumer, subprocess.Popen(command, pass_fds=fds) as executor:
        inherited.close()
        consumer.settimeout(TIMEOUT)
        consumer.sendall(frame(start))
        (answer,) = Frames(Up).feed(consumer.recv(READ_AT_ONCE))
        assert isinstance(answer, StartFailed)
        assert answer.outdated
        assert "restart the worker" in answer.reason
        assert executor.wait(TIMEOUT) == 0


def test_an_executor_ends_quietly_if_its_consumer_is_killed():
    consumer, inherited = socket.socketpair()
    inherited.sendall(b"a report that the consumer has not read")
    consumer.close()
    fds = (inherited.fileno(), new_scoreboard_file())
    command = [sys.executable, "-m", "postroom.core.executor", *map(str, fds)]
    executor = subprocess.run(command, pass_fds=fds, stderr=subprocess.PIPE, text=True, timeout=TIMEOUT)
    assert (executor.returncode, executor.stderr) == (1, "")
