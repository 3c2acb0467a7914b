"""Reading changes nothing, and a reader of delayed events or dead letters sees all of them or raises BrokerError."""

import random
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from postroom.base.wire import headers as past
from postroom.base.wire.message import Message, new_id
from postroom.base.wire.states import EventState
from postroom.brokers.base import Broker
from postroom.brokers.interface.inspection import InspectedEvent
from postroom.errors import BrokerError
from testbed.waiting import PATIENCE, eventually
from tests import long_runs
from tests.brokers.conformance.site import Site, ids, letters

DELAYS = (600, 5000, 5000, 90_000)
RETRY_DELAY = 2048
ROUNDING = 2  # seconds by which a broker may misjudge a due time


def event(number: int, attempts: int = 0) -> Message:
    return Message(new_id(), b'{"number": %d}' % number, {past.ATTEMPTS: attempts} if attempts else {}, time.time())


def essence(message: Message) -> tuple[str, bytes, int]:
    return message.id, message.body, past.number(message.headers, past.ATTEMPTS)


class Stock:
    """A queue with ready, delayed and dead events. Each method in ``READINGS`` reads it and checks the answer."""

    def __init__(self, site: Site, broker: Broker, queue: str) -> None:
        self.queue = queue
        self.can = broker
        self.began = time.monotonic()
        self.dead = [event(number, attempts=3) for number in range(4)]
        retry = event(4, attempts=2)
        broker.publish(queue, [*self.dead, retry], 0, 30)
        consumer = site.consumer()
        *doomed, failed = consumer.take(queue, len(self.dead) + 1)
        for delivery in doomed:
            assert consumer.bury(delivery, past.rescheduled(delivery.message.headers, died=1.5, reason="test"))
        assert consumer.reschedule(failed, past.rescheduled(failed.message.headers), RETRY_DELAY)
        consumer.close()
        self.later = [(RETRY_DELAY, retry)]
        for number, delay in enumerate(DELAYS, 5):
            self.later.append((delay, event(number)))
            broker.publish(queue, [self.later[-1][1]], delay, 30)
        self.ready = [event(10 + number, attempts=number) for number in range(4)]
        broker.publish(queue, self.ready, 0, 30)
        self.wait_until_counted(broker)

    def wait_until_counted(self, broker: Broker) -> None:
        def counted() -> bool:
            figures = broker.figures(self.queue)
            return (figures.ready, figures.dead) == (len(self.ready), len(self.dead))

        eventually(counted, lambda: broker.figures(self.queue))

    def figures(self, broker: Broker, draw: random.Random) -> None:
        figures = broker.figures(self.queue)
        if self.can.shows_events:  # other brokers do not count the events that a reader holds
            assert (figures.ready, figures.delayed, figures.dead) == (
                len(self.ready),
                len(self.later),
                len(self.dead),
            )

    def delayed(self, broker: Broker, draw: random.Random) -> None:
        assert broker.delayed() >= len(self.later) or not self.can.counts_exactly

    def peek(self, broker: Broker, draw: random.Random) -> None:
        limit = draw.choice([1, 3, 100])
        self._check_ready(broker.peek(self.queue, limit), limit)

    def browse_ready(self, broker: Broker, draw: random.Random) -> None:
        limit = draw.choice([1, 100])
        self._check_ready([each.message for each in self._browse(broker, EventState.READY, limit)], limit)

    def peek_delayed(self, broker: Broker, draw: random.Random) -> None:
        self._check_delayed(broker.peek_delayed(self.queue, 100))

    def browse_delayed(self, broker: Broker, draw: random.Random) -> None:
        self._check_delayed([(each.due, each.message) for each in self._browse(broker, EventState.DELAYED, 100)])

    def find_delayed(self, broker: Broker, draw: random.Random) -> None:
        delay, message = draw.choice(self.later)
        found = broker.find(self.queue, message.id)
        assert found is not None, "a delayed event was not found"
        assert found.state is EventState.DELAYED
        assert essence(Message(message.id, found.message.body, found.message.headers, 0)) == essence(message)
        self._check_due(found.due, delay)

    def find_dead(self, broker: Broker, draw: random.Random) -> None:
        found = broker.find(self.queue, draw.choice(self.dead).id)
        assert found is not None, "a dead letter was not found"
        assert (found.state, found.message.headers[past.ATTEMPTS]) == (EventState.DEAD, 3)

    def find_ready(self, broker: Broker, draw: random.Random) -> None:
        found = broker.find(self.queue, draw.choice(self.ready).id)
        assert (found and found.state) is (EventState.READY if self.can.shows_events else None)

    def browse_dead(self, broker: Broker, draw: random.Random) -> None:
        limit = draw.choice([1, 100])
        seen = self._browse(broker, EventState.DEAD, limit)
        assert [essence(each.message) for each in seen] == [essence(each) for each in self.dead[:limit]]

    def dead_letter(self, broker: Broker, draw: random.Random) -> None:
        wanted = draw.choice(self.dead)
        found = broker.dead_letter(self.queue, wanted.id)
        assert found is not None, "a dead letter was not found"
        assert essence(found) == essence(wanted)

    def sweep(self, broker: Broker, draw: random.Random) -> None:
        assert [essence(each) for each in letters(broker, self.queue)] == [essence(each) for each in self.dead]

    def without_queue(self, broker: Broker, draw: random.Random) -> None:
        assert self.queue not in broker.without_queue()

    def hazards(self, broker: Broker, draw: random.Random) -> None:
        broker.hazards()

    def diagnose(self, broker: Broker, draw: random.Random) -> None:
        list(broker.diagnose([self.queue]))

    def _browse(self, broker: Broker, state: EventState, limit: int) -> list[InspectedEvent]:
        seen: list[InspectedEvent] = []

        def visit(each: InspectedEvent) -> bool:
            seen.append(each)
            return len(seen) == limit

        broker.browse(self.queue, state, visit)
        return seen

    def _check_ready(self, seen: list[Message], limit: int) -> None:
        if self.can.shows_events:
            assert [essence(each) for each in seen] == [essence(each) for each in self.ready[:limit]]
        else:  # another reader may hold some of them
            assert {essence(each) for each in seen} <= {essence(each) for each in self.ready}

    def _check_delayed(self, seen: list[tuple[float, Message]]) -> None:
        assert len(seen) == len(self.later), f"{len(seen)} of {len(self.later)} delayed events were seen"
        delays = {essence(message): delay for delay, message in self.later}
        assert {essence(message) for _, message in seen} == set(delays)
        for due, message in seen:
            self._check_due(due, delays[essence(message)])

    def _check_due(self, due: float, delay: float) -> None:
        assert delay - (time.monotonic() - self.began) - ROUNDING <= due <= delay + ROUNDING


Reading = Callable[[Stock, Broker, random.Random], None]
OF_DELAYED: list[Reading] = [Stock.peek_delayed, Stock.browse_delayed, Stock.find_delayed]
OF_DEAD: list[Reading] = [Stock.find_dead, Stock.browse_dead, Stock.dead_letter, Stock.sweep]
OF_READY: list[Reading] = [Stock.peek, Stock.browse_ready, Stock.find_ready]
OF_THE_BROKER: list[Reading] = [Stock.figures, Stock.delayed, Stock.without_queue, Stock.hazards, Stock.diagnose]
READINGS = [OF_DELAYED, OF_DEAD, OF_READY, OF_THE_BROKER]


def steps(draw: random.Random, readers: int) -> list[list[Reading]]:
    """Returns a reading for each reader at each step. The first reader does every reading once. The others mostly
    read the same kind of events as the first, because that is where readers can disturb each other."""
    drawn = [
        [reading, *(draw.choice(kind if draw.random() < 0.75 else draw.choice(READINGS)) for _ in range(readers - 1))]
        for kind in READINGS
        for reading in kind
    ]
    draw.shuffle(drawn)
    return drawn


@pytest.mark.parametrize("seed", range(1, 1 + long_runs.size(1, 2)))
@pytest.mark.parametrize("readers", [1, 2], ids=["one reader", "two readers"])
def test_reading_changes_nothing_and_misses_nothing(
    site: Site, broker: Broker, queue: str, readers: int, seed: int
) -> None:
    stock = Stock(site, broker, queue)
    plan = steps(random.Random(seed), readers)
    together = threading.Barrier(readers)
    wrong: list[str] = []

    def read(reader: int, its_broker: Broker) -> None:
        draw = random.Random(f"{seed} {reader}")
        for number, step in enumerate(plan):
            together.wait(PATIENCE)
            try:
                step[reader](stock, its_broker, draw)
            except Exception as error:  # noqa: BLE001 - the other reader must not be left at the barrier
                if readers == 1 or not isinstance(error, BrokerError):  # only a second reader is a reason to refuse
                    wrong.append(f"step {number} {[each.__name__ for each in step]}, reader {reader}: {error!r}")

    try:
        with ThreadPoolExecutor(readers) as pool:
            list(pool.map(read, range(readers), [site.broker() for _ in range(readers)]))

        stock.wait_until_counted(broker)
        stock.peek_delayed(broker, random.Random(seed))
        stock.sweep(broker, random.Random(seed))
        consumer = site.consumer()
        delivered = consumer.take(queue, len(stock.ready), prefetch=100)
        assert sorted(essence(each.message) for each in delivered) == sorted(essence(each) for each in stock.ready)
        assert consumer.rest() == []
        if site.can.shows_events:  # on other brokers, ``peek`` returns the events to the queue
            assert ids(delivered) == ids(stock.ready)
            assert not any(each.returns for each in delivered)
        assert not wrong, "\n".join(wrong)
    finally:
        broker.cancel_many(queue, lambda _: True)  # delayed events would slow down the readers of later tests
