"""Runs checks against queues with events and consumers."""

import json
import re
import signal
from collections.abc import Iterator
from contextlib import contextmanager

from testbed.waiting import TIMEOUT
from tests.forked import Process
from tests.project import Project, Result, eventually

STATUS_LINE = re.compile(
    r"^POSTROOM (PROBLEMS|CONSUMERS|QUEUES|WORKER|OUTBOX) (OK|WARNING|CRITICAL|UNKNOWN) - [^|\n]+"
    r"( \| ('[^'=]+'=[0-9.e+-]+[a-z%]*(;[0-9.]+;[0-9.]+)? ?)+)?$"
)


def check(project: Project, *arguments: str) -> Result:
    """Runs ``postroom check``, asserts that its output has the Nagios plugin format, and returns the result."""
    result = project.command("check", *arguments)
    assert result.err == ""
    status_line, *details = result.out.splitlines()
    match = STATUS_LINE.match(status_line)
    assert match is not None, status_line
    assert ("OK", "WARNING", "CRITICAL", "UNKNOWN").index(match[2]) == result.status
    assert not any("|" in line for line in details)
    return result


@contextmanager
def consuming(project: Project) -> Iterator[Process]:
    """Runs a consumer of the ``invites`` queue during the block, and yields its process."""
    process = project.start("process_queue", "--queue", project.invites)
    try:
        eventually(lambda: project.broker_figures(project.invites).consumers == 1, process)
        yield process
    finally:
        process.send_signal(signal.SIGCONT)
        process.terminate()
        process.communicate(timeout=TIMEOUT)


def publish(project: Project, *teams: int) -> None:
    """Publishes an invitation for each team."""
    lines = "".join(json.dumps({"email": "a@example.com", "team": team}) + "\n" for team in teams)
    project.ok("publish", project.invites, stdin=lines)
