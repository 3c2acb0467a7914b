"""How executors take it if their consumer has another version, or is killed."""

import socket
import subprocess
import sys

import pytest

from postroom.core.executor.protocol import READ_AT_ONCE, Frames, Start, StartFailed, Up, frame
from postroom.core.executor.scoreboard import new_scoreboard_file
from testbed.waiting import PATIENCE


@pytest.mark.medium
def test_an_executor_refuses_a_consumer_of_another_version():
    """One that goes on while Postroom is updated has an older protocol than the executors that it starts."""
    consumer, inherited = socket.socketpair()
    fds = (inherited.fileno(), new_scoreboard_file())
    command = [sys.executable, "-m", "postroom.core.executor", *map(str, fds)]
    with consumer, subprocess.Popen(command, pass_fds=fds) as executor:
        inherited.close()
        consumer.settimeout(PATIENCE)
        consumer.sendall(frame(Start("tests.apps.shapes", {}, sys.path, False)))
        (answer,) = Frames(Up).feed(consumer.recv(READ_AT_ONCE))
        assert isinstance(answer, StartFailed)
        assert "restart the worker" in answer.reason
        assert executor.wait(PATIENCE) == 0


def test_an_executor_ends_quietly_if_its_consumer_is_killed():
    consumer, inherited = socket.socketpair()
    inherited.sendall(b"a report that the consumer has not read")
    consumer.close()
    fds = (inherited.fileno(), new_scoreboard_file())
    command = [sys.executable, "-m", "postroom.core.executor", *map(str, fds)]
    executor = subprocess.run(command, pass_fds=fds, stderr=subprocess.PIPE, text=True, timeout=PATIENCE)
    assert (executor.returncode, executor.stderr) == (1, "")
