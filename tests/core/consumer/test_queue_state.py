"""Tests events whose delivery the broker takes back while an executor still has them."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from postroom.base.policy.verdict import AckVerdict
from postroom.base.wire import headers as h
from postroom.base.wire.message import Headers, Message
from postroom.brokers.session import Delivery
from postroom.core.consumer.cycle import settlement
from postroom.core.consumer.cycle.settlement import Settlement
from postroom.core.consumer.recording.log import ConsumerLog
from postroom.core.consumer.state.in_flight import InFlightEvent, InFlightEvents, InFlightState
from postroom.core.executor.protocol import QueueDeclaration
from postroom.core.queues.options import HandlerKind
from tests.core.consumer.queue_states import NoHooks, queue_state

DECLARATION = QueueDeclaration(
    name="q", kind=HandlerKind.FUNCTION, max_attempts=3, backoff=1, max_crashes=3, max_bytes=1000, timeout=None
)


class Session:
    def __init__(self) -> None:
        self.acked: list[Delivery] = []
        self.given_back: list[Delivery] = []

    def ack(self, deliveries: list[Delivery]) -> None:
        self.acked += deliveries

    def give_back(self, deliveries: list[Delivery]) -> None:
        self.given_back += deliveries

    async def bury(self, delivery: Delivery, headers: Headers) -> bool:
        return True


def delivery(tag: int, returns: int = 0) -> Delivery:
    return Delivery("q", Message("id", b"{}", {}, 0.0), returns, tag)


def running(in_flight: InFlightEvents) -> InFlightEvent:
    event = in_flight.register(delivery(1))
    event.state = InFlightState.RUNNING
    return event


def settling(act: Callable[[InFlightEvents, Settlement, Session], None]) -> None:
    async def run() -> None:
        session: Any = Session()
        in_flight = InFlightEvents()
        queues = {"q": queue_state(DECLARATION)}
        act(in_flight, Settlement(session, in_flight, queues, ConsumerLog(), NoHooks()), session)

    asyncio.run(run())


def test_the_outcome_settles_the_new_delivery() -> None:
    def act(in_flight: InFlightEvents, settlement: Settlement, session: Session) -> None:
        event = running(in_flight)
        in_flight.take_back()
        again = delivery(2, returns=1)
        assert in_flight.register(again) is event
        assert in_flight.register(delivery(3, returns=2)) is not event
        settlement.settle_successes([event], None)
        assert session.acked == [again]

    settling(act)


def test_an_executor_that_died_meanwhile_leaves_the_event_to_be_run() -> None:
    def act(in_flight: InFlightEvents, settlement: Settlement, session: Session) -> None:
        event = running(in_flight)
        in_flight.take_back()
        in_flight.forget(event)
        assert in_flight.register(delivery(2, returns=1)) is not event

    settling(act)


def test_an_event_that_finishes_while_disconnected_does_not_run_again() -> None:
    def act(in_flight: InFlightEvents, settlement: Settlement, session: Session) -> None:
        event = running(in_flight)
        in_flight.take_back()
        settlement.settle_successes([event], None)
        assert session.acked == []
        again = delivery(2, returns=1)
        assert in_flight.register(again) is event
        assert event.state is InFlightState.SETTLED
        settlement.resume(event)
        assert session.acked == [again]
        assert in_flight.returns_by_others(again) == 0

    settling(act)


def test_an_acknowledgement_that_was_on_its_way_is_sent_again() -> None:
    def act(in_flight: InFlightEvents, settlement: Settlement, session: Session) -> None:
        settlement.settle_successes([running(in_flight)], None)
        in_flight.take_back()
        session.acked.clear()
        again = delivery(2, returns=1)
        event = in_flight.register(again)
        assert event.state is InFlightState.SETTLED
        settlement.resume(event)
        assert session.acked == [again]
        # Another event that was published with the same id runs.
        other = Delivery("q", Message("id", b"{}", {}, 1.0), 1, 3)
        assert in_flight.register(other).state is InFlightState.WAITING

    settling(act)


def test_a_retry_that_waits_when_the_connection_is_lost_runs() -> None:
    """It has the id of the attempt before, which was acknowledged."""

    def act(in_flight: InFlightEvents, settlement: Settlement, session: Session) -> None:
        in_flight.note_acknowledged([delivery(1)])
        retry = Message("id", b"{}", {h.GENERATION: 1}, 0.0)
        in_flight.register(Delivery("q", retry, 0, 2))
        in_flight.take_back()
        assert in_flight.register(Delivery("q", retry, 1, 3)).state is InFlightState.WAITING

    settling(act)


def test_an_event_that_was_buried_is_not_buried_again() -> None:
    """The broker has the dead letter, and the original comes back because its acknowledgement was lost."""

    async def run() -> None:
        session: Any = Session()
        in_flight = InFlightEvents()
        settlement = Settlement(session, in_flight, {"q": queue_state(DECLARATION)}, ConsumerLog(), NoHooks())
        settlement.bury_oversized(running(in_flight), 1)
        await settlement.tasks.wait(10)
        in_flight.take_back()
        event = in_flight.register(delivery(2, returns=1))
        assert (event.state, event.verdict) == (InFlightState.SETTLED, AckVerdict())

    asyncio.run(run())


@pytest.mark.parametrize("burials_that_fail", [1, 2])
def test_a_retry_that_cannot_be_stored_affects_no_other_event(
    burials_that_fail: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is buried without its headers. If that fails too, it returns to its queue."""
    monkeypatch.setattr(settlement, "GIVE_BACK_DELAY", 0.0)
    tried: list[Headers] = []

    class Broken(Session):
        async def bury(self, delivery: Delivery, headers: Headers) -> bool:
            tried.append(headers)
            if len(tried) <= burials_that_fail:
                raise ValueError("no room")
            return True

    async def run() -> None:
        mistakes: list[object] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: mistakes.append(context))
        session: Any = Broken()
        in_flight = InFlightEvents()
        settlement = Settlement(session, in_flight, {"q": queue_state(DECLARATION)}, ConsumerLog(), NoHooks())
        event = running(in_flight)
        event.delivery.message.headers["strange"] = "x"
        settlement.bury_oversized(event, 1)
        await settlement.tasks.wait(10)
        await asyncio.sleep(0)
        assert mistakes == []
        assert ["strange" in headers for headers in tried] == [True, False]
        assert tried[1][h.REASON] == "it could not be put back: ValueError: no room"
        assert session.given_back == ([event.delivery] if burials_that_fail == 2 else [])

    asyncio.run(run())


def waits(queue, *names: str) -> None:
    """Events with these ids have arrived. Those in capitals are urgent."""
    for name in names:
        headers: Headers = {h.URGENT: True} if name.isupper() else {}
        queue.add(InFlightEvent(Delivery("q", Message(name, b"{}", headers, 0.0), 0, name)))


def started(queue, most: int) -> str:
    return "".join(event.delivery.message.id for event in queue.waiting.take(most))


def test_urgent_events_start_before_those_that_have_waited_longer() -> None:
    queue = queue_state(DECLARATION)
    waits(queue, *"abc", *"AB")
    assert started(queue, 1) == "A"
    waits(queue, "C")
    assert started(queue, 9) == "BCabc"


def test_one_of_five_events_is_not_urgent() -> None:
    queue = queue_state(DECLARATION)
    waits(queue, *"abcd", *"ABCDEFGHIJ")
    assert started(queue, 14) == "ABCDaEFGHbIJcd"
    order = ""
    waits(queue, *"abcd")
    for name in "ABCDEFGHIJ":  # one after the other, while others wait all the time
        waits(queue, name)
        order += started(queue, 1)
    assert order == "ABCDaEFGHb"
    assert started(queue, 9) == "IJcd"


def test_urgent_events_that_come_back_stay_before_later_ones() -> None:
    queue = queue_state(DECLARATION)
    waits(queue, *"ab", *"AB")
    queue.waiting.put_back(queue.waiting.take(2))
    waits(queue, "C")
    queue.remove(queue.waiting[0])
    waits(queue, "D")
    assert started(queue, 9) == "BCDab"


def test_an_event_that_wakes_a_flow_is_not_the_acknowledged_one_before_it() -> None:
    """They have the same id, time and generation."""
    for runner in ("", "A"):
        in_flight = InFlightEvents()
        before, after = delivery(1), delivery(2, returns=1)
        before.message.headers[h.GENERATION] = after.message.headers[h.GENERATION] = 3
        if runner:
            after.message.headers[h.RUNNER] = runner
        in_flight.note_acknowledged([before])
        in_flight.take_back()
        assert in_flight.register(after).state is (InFlightState.WAITING if runner else InFlightState.SETTLED)


def test_a_remembered_outcome_does_not_settle_a_later_event_with_the_same_id() -> None:
    """Another consumer has finished the first one, so its record is never asked for."""
    in_flight = InFlightEvents()
    finished = in_flight.register(delivery(1))
    finished.state, finished.verdict = InFlightState.SETTLED, AckVerdict()
    in_flight.take_back()
    later = delivery(2, returns=1)
    later.message.published += 1
    assert later.message.id == finished.delivery.message.id
    assert in_flight.register(later).state is InFlightState.WAITING
    assert in_flight.register(delivery(3, returns=1)) is finished
