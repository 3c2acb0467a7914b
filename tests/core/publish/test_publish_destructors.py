"""Destructors publish wherever garbage is collected: amid another publish, and on Postroom's own threads."""

import gc
import random
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from postroom import Queue, configure, queue_json_publish
from postroom.core.runtime.runtime import broker
from postroom.errors import PublishUnknown
from testbed.waiting import eventually
from tests.brokers.conformance.fork import in_fork
from tests.brokers.conformance.site import ids
from tests.core.publish.conftest import PausableBroker


@pytest.mark.medium
def test_destructors_can_publish_without_a_deadlock(pausable_broker: PausableBroker) -> None:
    queue = Queue("destructors", int)

    class Garbage:
        """Part of a cycle, so that only the collector finds it."""

        def __init__(self) -> None:
            self.itself = self

        def __del__(self) -> None:
            try:
                published.append(queue_json_publish(queue, 1))
            except PublishUnknown as error:
                unsure.extend(error.unpublished)

    published: list[str] = []
    unsure: list[str] = []

    def publish() -> None:
        configure(broker=pausable_broker.url, publish_timeout=60)
        sys.unraisablehook = lambda unraisable: failures.append(unraisable.exc_value)
        failures: list[BaseException | None] = []
        longest = 0.0
        while len(unsure) < 3 or len(published) < 300:
            Garbage()
            gc.set_threshold(random.randrange(1, 100))  # by chance the other thread is the one to collect
            start = time.monotonic()
            published.append(queue_json_publish(queue, 0))
            longest = max(longest, time.monotonic() - start)
        gc.collect()
        gc.set_threshold(700)
        assert not failures
        assert longest < 30, "a publish has waited for itself"
        count = len(published) + len(unsure)
        eventually(lambda: len(broker().peek("destructors", 100_000)) >= count, "all are published")
        id_counts = Counter(ids(broker().peek("destructors", 100_000)))
        assert id_counts == Counter(published + unsure)
        broker().purge("destructors")
        broker().close()

    with in_fork(publish):
        pass


def test_threads_of_a_forked_process_publish(tmp_path: Path) -> None:
    """They get the numbers of the parent's threads, and are not taken for Postroom's own."""
    queue = Queue("forked", int)

    def publish() -> None:
        configure(broker=f"sqlite:///{tmp_path}/postroom.db")
        queue_json_publish(queue, 0)
        with in_fork(publish_from_threads):
            pass
        assert len(broker().peek("forked", 10)) == 6
        broker().close()

    def publish_from_threads() -> None:
        with ThreadPoolExecutor(5) as pool:
            assert len(set(pool.map(lambda number: queue_json_publish(queue, number), range(5)))) == 5
        broker().close()

    with in_fork(publish):
        pass
