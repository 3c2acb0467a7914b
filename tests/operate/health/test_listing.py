"""Tests how ``queues`` lists a queue whose figures the broker cannot provide."""

import time
from collections.abc import Mapping, Sequence

import pytest
from msgspec import structs

from postroom.base.policy.checks import CheckThresholds, Level
from postroom.base.policy.report import ConsumerReport
from postroom.brokers.interface.inspection import Figures
from postroom.brokers.memory import MemoryBroker
from postroom.cli.queues import _format_row
from postroom.core.outbox.database import OutboxBacklog
from postroom.errors import BrokerError, UnknownQueue
from postroom.operate.events.outbox import OutboxState
from postroom.operate.health.listing import ListedQueue, list_queues
from postroom.operate.health.problems import ProblemFinder
from postroom.operate.health.queue_groups import QueueGroup
from postroom.operate.health.queue_state import ALL_CONSUMERS
from postroom.operate.health.queue_summary import summarize_queue
from tests.operate.health.patchy_broker import PatchyBroker


def remark_of(state: ListedQueue) -> str:
    """Returns the last column of the queue's line."""
    return _format_row(QueueGroup([state]), {state.queue: summarize_queue(state)}, lambda _: CheckThresholds())[-1]


def test_one_silent_queue_does_not_hide_the_others() -> None:
    by_queue = {state.queue: state for state in list_queues(PatchyBroker("memory://patchy"), [], []).queues}
    missing, silent, there = by_queue["missing"], by_queue["silent"], by_queue["there"]
    assert there.figures is not None
    assert remark_of(missing) == "not created yet"
    assert missing.error is None
    assert remark_of(silent) == "no answer within 10 seconds"


def test_a_wrong_name_is_an_error() -> None:
    with pytest.raises(UnknownQueue, match="did you mean 'there'"):
        list_queues(PatchyBroker("memory://patchy"), ["their"], [])


def test_events_for_a_stream_wait_in_the_outbox() -> None:
    """The broker must not be asked for a queue of that name: RabbitMQ's answer would be that it has to be deleted."""

    class StreamRefusingBroker(PatchyBroker):
        def all_figures(self, queues: Sequence[str], age: float = 0.0) -> dict[str, Figures | BrokerError]:
            assert "live.stream" not in queues
            return super().all_figures(queues, age)

    broker = StreamRefusingBroker("memory://strict")
    outbox = OutboxState("default", {"live.stream": OutboxBacklog("live.stream", 2, time.time())})
    for names in ([], ["live.stream"]):
        listing = list_queues(broker, names, [outbox])
        (stream,) = [state for state in listing.queues if state.queue == "live.stream"]
        assert stream.outbox is not None
        assert stream.outbox.depth == 2
        assert remark_of(stream) == "a stream"
        assert "live.stream" not in [problem.queue for problem in ProblemFinder(broker).find_in_queues(listing)]


@pytest.mark.parametrize(
    ("name", "message"),
    [("live.stream", "the name of a stream"), ("jobs.dead", "the dead letters of the queue 'jobs'")],
)
def test_names_of_streams_and_dead_letters_are_refused_as_queues(name: str, message: str) -> None:
    """RabbitMQ would answer that it is declared otherwise, and has to be deleted."""

    class NonListingBroker(MemoryBroker):
        lists_queues = False

    with pytest.raises(UnknownQueue, match=message):
        list_queues(NonListingBroker("memory://unlisted"), [name], [])


class BrokerWithoutReports(MemoryBroker):
    """Its queue has a consumer, which nobody can ask."""

    def all_figures(self, queues: Sequence[str], age: float = 0.0) -> dict[str, Figures | BrokerError]:
        by_queue = super().all_figures(queues)
        return {queue: structs.replace(figures, consumers=1, ready=3) for queue, figures in by_queue.items()}

    def reports(self, expected: Mapping[str, int], seconds: float, everyone: bool = False) -> list[ConsumerReport]:
        raise BrokerError("RabbitMQ is low on memory")


def test_consumers_that_cannot_be_asked_are_one_problem_with_its_reason() -> None:
    broker = BrokerWithoutReports("memory://silenced")
    broker.declare("jobs")
    (problem,) = ProblemFinder(broker).find_in_queues(list_queues(broker, ["jobs"], []))
    assert (problem.subject, problem.what, problem.level) == (
        ALL_CONSUMERS,
        "The workers cannot be asked for their status. Cause: RabbitMQ is low on memory.",
        Level.CRITICAL,
    )
