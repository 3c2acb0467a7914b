"""A consumer does not leak open resources as it runs."""

import pytest

from testbed.descriptors import open_files
from tests.core.consumer.stage import Stage, children, kill


def descriptors(pid: int) -> int:
    """How many there are, without those of the broker's file: each thread opens it when it needs it first."""
    return sum("postroom.db" not in path for path in open_files(pid))


def run_to_acknowledgement(stage: Stage, number: int) -> None:
    """A kill between a job's last line and its acknowledgement would start a second executor, for the quarantine."""
    stage.publish("plain", {"n": number})
    stage.until(lambda: stage.ns() == list(range(number + 1)) and stage.empty("plain"))


@pytest.mark.medium
def test_no_descriptor_is_left_of_a_dead_executor(stage: Stage) -> None:
    consumer = stage.consumer("--queue", "plain")
    run_to_acknowledgement(stage, 0)
    before = descriptors(consumer.pid)
    for n in range(1, 6):
        (executor,) = children(consumer.pid)
        kill(executor)
        stage.until(lambda: stage.log(consumer).count("another is started") == n)  # noqa: B023
        run_to_acknowledgement(stage, n)
    # Five executors would leave five.
    assert descriptors(consumer.pid) <= before + 4
    assert stage.stop(consumer) == 0


@pytest.mark.slow
def test_descriptors_are_not_inherited(stage: Stage) -> None:
    """An executor has its socket, its page, the broker it publishes to, and nothing of its consumer's."""
    consumer = stage.consumer("--queue", "two")
    stage.publish("two", {"do": "gate"}, {"do": "gate"})
    # Both have started then. A fresh fork has yet to close the socket of its template.
    stage.until(lambda: len({effect["pid"] for effect in stage.effects("begin")}) == 2)
    for executor in children(consumer.pid):
        opened = set(open_files(executor))
        assert not any("postroom.db" in name for name in opened)
        assert sum(name.startswith("socket:") for name in opened) == 1
    assert stage.stop(consumer) == 0
