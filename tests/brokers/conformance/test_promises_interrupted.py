"""Publishing stays correct if a signal handler raises or publishes in the middle of it."""

import random
import signal
import statistics
import time
from collections import Counter
from types import FrameType

from postroom.brokers.base import Broker
from postroom.errors import NotPublished
from testbed.waiting import TIMEOUT, eventually
from tests import long_runs
from tests.brokers.conformance.fork import in_fork
from tests.brokers.conformance.site import Site, ids, message

PUBLISH_TIMEOUT = 5.0


class Interrupted(Exception):
    pass


def typical(broker: Broker, queue: str) -> float:
    """Seconds that a publish takes."""
    took = []
    for _ in range(20):
        start = time.monotonic()
        broker.publish(queue, [message()], 0, PUBLISH_TIMEOUT)
        took.append(time.monotonic() - start)
    return statistics.median(took)


def test_a_handler_that_raises_leaves_the_publisher_as_it_was(site: Site, queue: str) -> None:
    times = long_runs.size(200, 20_000)

    def publish_amid_signals() -> None:
        broker = site.broker()
        longest = 1.5 * typical(broker, queue)
        confirmed: list[str] = []
        refused: list[str] = []
        interrupted = 0

        def publish() -> bool:
            """False if the broker has yet to confirm too many events whose publishers were interrupted."""
            event = message()
            try:
                broker.publish(queue, [event], 0, PUBLISH_TIMEOUT)
            except NotPublished:
                refused.append(event.id)
                return False
            confirmed.append(event.id)
            return True

        def interrupt(_signal: int, _frame: FrameType | None) -> None:
            raise Interrupted

        signal.signal(signal.SIGALRM, interrupt)
        end = time.monotonic() + TIMEOUT / 2  # on a slow way to the broker
        while interrupted < times and time.monotonic() < end:
            try:
                try:
                    signal.setitimer(signal.ITIMER_REAL, random.uniform(1e-6, longest))
                    publish()
                finally:
                    signal.setitimer(signal.ITIMER_REAL, 0)
            except Interrupted:
                interrupted += 1
        eventually(publish)
        start = time.monotonic()
        assert all(publish() for _ in range(20))
        assert time.monotonic() - start < PUBLISH_TIMEOUT
        id_counts = Counter(ids(broker.peek(queue, 1_000_000)))
        assert {id_counts[each] for each in confirmed} == {1}
        assert max(id_counts.values()) == 1
        assert not id_counts.keys() & set(refused)
        broker.purge(queue)
        broker.close()

    with in_fork(publish_amid_signals):
        pass


def test_a_publish_that_interrupts_another_publish_stores_each_event_once(site: Site, queue: str) -> None:
    def publish_in_each_other() -> None:
        broker = site.broker()
        longest = 1.5 * typical(broker, queue)
        published: list[str] = []
        inside = 0

        def publish(_signal: int, _frame: FrameType | None) -> None:
            nonlocal inside
            broker.publish(queue, [event := message()], 0, PUBLISH_TIMEOUT)
            published.append(event.id)
            inside += 1

        signal.signal(signal.SIGALRM, publish)
        while inside < 100:
            signal.setitimer(signal.ITIMER_REAL, random.uniform(1e-6, longest))
            start = time.monotonic()
            broker.publish(queue, [event := message()], 0, PUBLISH_TIMEOUT)
            assert time.monotonic() - start < PUBLISH_TIMEOUT
            published.append(event.id)
        signal.setitimer(signal.ITIMER_REAL, 0)
        id_counts = Counter(ids(broker.peek(queue, 1_000_000)))
        assert {id_counts[each] for each in published} == {1}
        broker.purge(queue)
        broker.close()

    with in_fork(publish_in_each_other):
        pass
