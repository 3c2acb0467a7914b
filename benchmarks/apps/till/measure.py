"""A process of the project that measures, and prints one JSON object.

``python -m benchmarks.apps.till.measure publish N``: milliseconds of a transaction with one publish, and with one
bare insert of the same bytes; of a hundred of either in one transaction
``… drain EVENTS TIMES``: events a second by the relay's drain, and by ``queue_json_publish_many`` of the same
"""

import json
import statistics
import sys
import time
from collections.abc import Callable

import django
from django.db import connection, transaction

from benchmarks.apps.count import visit
from postroom import queue_json_publish, queue_json_publish_many

django.setup()

from benchmarks.apps.till.queues import published, relayed  # noqa: E402
from postroom.core.relay.drain import DrainOutcome  # noqa: E402
from postroom.core.relay.drain import drain as drain_window  # noqa: E402
from postroom.core.relay.sources import sources  # noqa: E402

REST = 0.02
BARE = "INSERT INTO till_bare (queue, published, meta, body) VALUES (%s, %s, %s, %s)"


def publish(times: int) -> dict[str, float]:
    """One after the other in turn, and after each time for the thread that publishes what was committed."""
    took: dict[str, list[float]] = {"publish": [], "bare": [], "publish 100": [], "bare 100": []}
    for number in range(times):
        event = visit(number)
        took["publish"].append(_timed(1, lambda: queue_json_publish(published, event)))  # noqa: B023
        took["bare"].append(_timed(1, lambda: _insert(number)))  # noqa: B023
        if number % 20 == 0:
            took["publish 100"].append(_timed(100, lambda: queue_json_publish(published, event)))  # noqa: B023
            took["bare 100"].append(_timed(100, lambda: _insert(number)))  # noqa: B023
    return {name: 1000 * statistics.median(found) for name, found in took.items()}


def _timed(times: int, act: Callable[[], object]) -> float:
    time.sleep(REST * (1 + times / 20))
    start = time.perf_counter()
    with transaction.atomic():
        for _ in range(times):
            act()
    return time.perf_counter() - start


META = b'{"id":"01KB3ZT1F20VJ5Y1Q4W1V4ZCEM"}'
BODY = json.dumps({"user": 1, "path": "/channel/general", "note": "x" * 245}).encode()


def _insert(number: int) -> None:
    with connection.cursor() as cursor:
        cursor.execute(BARE, ["published", time.time(), META, BODY])


def drain(events: int, times: int) -> dict[str, float]:
    """In turn. The connections are there, and the queues are declared, before the time is taken."""
    visits = [visit(number) for number in range(events)]
    queue_json_publish_many(published, visits[:1])
    queue_json_publish_many(relayed, visits[:1])
    outbox = sources()[0].open()
    took: dict[str, list[float]] = {"relay": [], "publish_many": []}
    for _ in range(times):
        with transaction.atomic():  # handed over, so that nobody but the relay publishes it
            queue_json_publish_many(relayed, visits, connection=connection.connection)
        start = time.perf_counter()
        while drain_window(outbox, relayed.name, wait=False) is DrainOutcome.MORE:
            pass
        took["relay"].append(time.perf_counter() - start)
        assert not outbox.queues()
        start = time.perf_counter()
        queue_json_publish_many(published, visits)
        took["publish_many"].append(time.perf_counter() - start)
    return {name: events / statistics.median(found) for name, found in took.items()}


WAYS: dict[str, Callable[..., dict[str, float]]] = {"publish": publish, "drain": drain}

if __name__ == "__main__":
    print(json.dumps(WAYS[sys.argv[1]](*map(int, sys.argv[2:]))))
