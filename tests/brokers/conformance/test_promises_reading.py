"""Reading changes nothing, and a reader of delayed events or dead letters sees all of them or raises BrokerError."""

import random
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import pytest

from postroom.base.wire import headers
from postroom.base.wire.message import Message, new_id
from postroom.base.wire.states import EventState
from postroom.brokers.base import Broker
from postroom.brokers.interface.inspection import InspectedEvent
from postroom.errors import BrokerError
from testbed.waiting import TIMEOUT, eventually
from tests import long_runs
from tests.brokers.conformance.site import Site, ids, letters

# These delays, in seconds, are so long that no event becomes due during the test.
DELAYS = (600, 5000, 5000, 90_000)
RETRY_DELAY = 2048
ROUNDING = 2  # seconds by which a broker may misjudge a due time
PUBLISH_TIMEOUT = 30
DEAD_ATTEMPTS = 3  # the attempts that each dead letter has had
ALL = 100  # a limit above the number of events in the queue
SAME_KIND_PROBABILITY = 0.75


def make_event(number: int, attempts: int = 0) -> Message:
    event_headers = {headers.ATTEMPTS: attempts} if attempts else {}
    return Message(new_id(), b'{"number": %d}' % number, event_headers, time.time())


class Fingerprint(NamedTuple):
    """The parts of a message that reading must not change."""

    id: str
    body: bytes
    attempts: int


def fingerprint(message: Message) -> Fingerprint:
    return Fingerprint(message.id, message.body, headers.number(message.headers, headers.ATTEMPTS))


def fingerprints(messages: Iterable[Message]) -> list[Fingerprint]:
    return [fingerprint(message) for message in messages]


class FilledQueue:
    """A queue with ready, delayed and dead events. Each method in ``READINGS`` reads it and checks the answer."""

    def __init__(self, site: Site, broker: Broker, queue: str) -> None:
        self.queue = queue
        self.began = time.monotonic()
        self.dead = [make_event(number, attempts=DEAD_ATTEMPTS) for number in range(4)]
        retry = make_event(4, attempts=2)
        broker.publish(queue, [*self.dead, retry], delay=0, timeout=PUBLISH_TIMEOUT)
        consumer = site.consumer()
        *to_bury, failed = consumer.take(queue, len(self.dead) + 1)
        for delivery in to_bury:
            assert consumer.bury(delivery, headers.rescheduled(delivery.message.headers, died=1.5, reason="test"))
        assert consumer.reschedule(failed, headers.rescheduled(failed.message.headers), RETRY_DELAY)
        consumer.close()
        self.delayed_events = [(RETRY_DELAY, retry)]
        for number, delay in enumerate(DELAYS, start=5):
            message = make_event(number)
            self.delayed_events.append((delay, message))
            broker.publish(queue, [message], delay=delay, timeout=PUBLISH_TIMEOUT)
        self.ready = [make_event(10 + number, attempts=number) for number in range(4)]
        broker.publish(queue, self.ready, delay=0, timeout=PUBLISH_TIMEOUT)
        self.wait_until_counted(broker)

    def wait_until_counted(self, broker: Broker) -> None:
        def counts_match() -> bool:
            figures = broker.figures(self.queue)
            return (figures.ready, figures.dead) == (len(self.ready), len(self.dead))

        eventually(counts_match, lambda: broker.figures(self.queue))

    def figures(self, broker: Broker, rng: random.Random) -> None:
        figures = broker.figures(self.queue)
        if broker.shows_events:  # other brokers do not count the events that a reader holds
            assert (figures.ready, figures.delayed, figures.dead) == (
                len(self.ready),
                len(self.delayed_events),
                len(self.dead),
            )

    def delayed(self, broker: Broker, rng: random.Random) -> None:
        assert broker.delayed() >= len(self.delayed_events) or not broker.counts_exactly

    def peek(self, broker: Broker, rng: random.Random) -> None:
        limit = rng.choice([1, 3, ALL])
        self._check_ready(broker, broker.peek(self.queue, limit), limit)

    def browse_ready(self, broker: Broker, rng: random.Random) -> None:
        limit = rng.choice([1, ALL])
        self._check_ready(broker, [event.message for event in self._browse(broker, EventState.READY, limit)], limit)

    def peek_delayed(self, broker: Broker, rng: random.Random) -> None:
        self._check_delayed(broker.peek_delayed(self.queue, ALL))

    def browse_delayed(self, broker: Broker, rng: random.Random) -> None:
        self._check_delayed([(event.due, event.message) for event in self._browse(broker, EventState.DELAYED, ALL)])

    def find_delayed(self, broker: Broker, rng: random.Random) -> None:
        delay, message = rng.choice(self.delayed_events)
        event = broker.find(self.queue, message.id)
        assert event is not None, "a delayed event was not found"
        assert event.state is EventState.DELAYED
        assert fingerprint(event.message)._replace(id=message.id) == fingerprint(message)
        self._check_due(event.due, delay)

    def find_dead(self, broker: Broker, rng: random.Random) -> None:
        event = broker.find(self.queue, rng.choice(self.dead).id)
        assert event is not None, "a dead letter was not found"
        assert (event.state, event.message.headers[headers.ATTEMPTS]) == (EventState.DEAD, DEAD_ATTEMPTS)

    def find_ready(self, broker: Broker, rng: random.Random) -> None:
        event = broker.find(self.queue, rng.choice(self.ready).id)
        if broker.shows_events:
            assert event is not None, "a ready event was not found"
            assert event.state is EventState.READY
        else:
            assert event is None

    def browse_dead(self, broker: Broker, rng: random.Random) -> None:
        limit = rng.choice([1, ALL])
        seen = self._browse(broker, EventState.DEAD, limit)
        assert fingerprints(event.message for event in seen) == fingerprints(self.dead[:limit])

    def dead_letter(self, broker: Broker, rng: random.Random) -> None:
        wanted = rng.choice(self.dead)
        letter = broker.dead_letter(self.queue, wanted.id)
        assert letter is not None, "a dead letter was not found"
        assert fingerprint(letter) == fingerprint(wanted)

    def sweep(self, broker: Broker, rng: random.Random) -> None:
        assert fingerprints(letters(broker, self.queue)) == fingerprints(self.dead)

    def without_queue(self, broker: Broker, rng: random.Random) -> None:
        assert self.queue not in broker.without_queue()

    def hazards(self, broker: Broker, rng: random.Random) -> None:
        broker.hazards()

    def diagnose(self, broker: Broker, rng: random.Random) -> None:
        list(broker.diagnose([self.queue]))

    def _browse(self, broker: Broker, state: EventState, limit: int) -> list[InspectedEvent]:
        seen: list[InspectedEvent] = []

        def visit(event: InspectedEvent) -> bool:
            seen.append(event)
            return len(seen) == limit

        broker.browse(self.queue, state, visit)
        return seen

    def _check_ready(self, broker: Broker, seen: list[Message], limit: int) -> None:
        if broker.shows_events:
            assert fingerprints(seen) == fingerprints(self.ready[:limit])
        else:  # another reader may hold some of them
            assert set(fingerprints(seen)) <= set(fingerprints(self.ready))

    def _check_delayed(self, seen: list[tuple[float, Message]]) -> None:
        assert len(seen) == len(self.delayed_events), (
            f"{len(seen)} of {len(self.delayed_events)} delayed events were seen"
        )
        delays = {fingerprint(message): delay for delay, message in self.delayed_events}
        assert {fingerprint(message) for _, message in seen} == set(delays)
        for due, message in seen:
            self._check_due(due, delays[fingerprint(message)])

    def _check_due(self, due: float, delay: float) -> None:
        assert delay - (time.monotonic() - self.began) - ROUNDING <= due <= delay + ROUNDING


Reading = Callable[[FilledQueue, Broker, random.Random], None]
OF_DELAYED: list[Reading] = [FilledQueue.peek_delayed, FilledQueue.browse_delayed, FilledQueue.find_delayed]
OF_DEAD: list[Reading] = [FilledQueue.find_dead, FilledQueue.browse_dead, FilledQueue.dead_letter, FilledQueue.sweep]
OF_READY: list[Reading] = [FilledQueue.peek, FilledQueue.browse_ready, FilledQueue.find_ready]
OF_THE_BROKER: list[Reading] = [
    FilledQueue.figures,
    FilledQueue.delayed,
    FilledQueue.without_queue,
    FilledQueue.hazards,
    FilledQueue.diagnose,
]
READINGS = [OF_DELAYED, OF_DEAD, OF_READY, OF_THE_BROKER]


def plan_steps(rng: random.Random, readers: int) -> list[list[Reading]]:
    """Returns a reading for each reader at each step. The first reader does every reading once. The others mostly
    read the same kind of events as the first, because that is where readers can disturb each other."""
    plan = []
    for kind in READINGS:
        for reading in kind:
            other_readings = [choose_concurrent_reading(rng, kind) for _ in range(readers - 1)]
            plan.append([reading, *other_readings])
    rng.shuffle(plan)
    return plan


def choose_concurrent_reading(rng: random.Random, first_readers_kind: list[Reading]) -> Reading:
    if rng.random() < SAME_KIND_PROBABILITY:
        return rng.choice(first_readers_kind)
    any_kind = rng.choice(READINGS)
    return rng.choice(any_kind)


@pytest.mark.parametrize("seed", range(1, 1 + long_runs.size(1, 2)))
@pytest.mark.parametrize("readers", [1, 2], ids=["one reader", "two readers"])
def test_reading_changes_nothing_and_misses_nothing(
    site: Site, broker: Broker, queue: str, readers: int, seed: int
) -> None:
    filled_queue = FilledQueue(site, broker, queue)
    plan = plan_steps(random.Random(seed), readers)
    barrier = threading.Barrier(readers)
    failures: list[str] = []

    def read(reader: int, reader_broker: Broker) -> None:
        rng = random.Random(f"{seed} {reader}")
        for number, step in enumerate(plan):
            barrier.wait(TIMEOUT)
            try:
                step[reader](filled_queue, reader_broker, rng)
            except Exception as error:  # noqa: BLE001 - the other reader must not be left at the barrier
                if readers == 1 or not isinstance(error, BrokerError):  # only a second reader is a reason to refuse
                    names = [reading.__name__ for reading in step]
                    failures.append(f"step {number} {names}, reader {reader}: {error!r}")

    try:
        with ThreadPoolExecutor(readers) as pool:
            list(pool.map(read, range(readers), [site.broker() for _ in range(readers)]))

        filled_queue.wait_until_counted(broker)
        filled_queue.peek_delayed(broker, random.Random(seed))
        filled_queue.sweep(broker, random.Random(seed))
        consumer = site.consumer()
        delivered = consumer.take(queue, len(filled_queue.ready), prefetch=ALL)
        assert sorted(fingerprint(delivery.message) for delivery in delivered) == sorted(
            fingerprints(filled_queue.ready)
        )
        assert consumer.rest() == []
        if site.capabilities.shows_events:  # on other brokers, ``peek`` returns the events to the queue
            assert ids(delivered) == ids(filled_queue.ready)
            assert not any(delivery.returns for delivery in delivered)
        assert not failures, "\n".join(failures)
    finally:
        broker.cancel_many(queue, lambda _: True)  # delayed events would slow down the readers of later tests
