"""How long the dashboard's pages take with 1,000 queues and 100,000 dead letters, and what they ask of RabbitMQ."""

import json
import subprocess
import sys
import time
from typing import Any

import msgspec

from postroom.base.wire import headers as h
from postroom.base.wire.message import Message, new_id, new_ids
from postroom.brokers.base import Broker
from postroom.brokers.connect import connect
from postroom.brokers.interface.inspection import Figures
from postroom.core.consumer.recording.metrics_records import METRICS, Counts, MetricsRecord
from postroom.errors import BrokerError
from testbed.rabbit import RabbitNode
from testbed.result import Result, progress
from testbed.scene import Scene, scene, until

QUEUES = 1_000
LETTERS = 100_000
ERRORS = 40
TRACEBACK = "Traceback (most recent call last):\n" + 12 * '  File "/srv/shop/orders/send.py", line 87, in send\n'
SLOWEST = 0.5


def run(broker: str, short: bool = False) -> Result:
    """On SQLite the pages, in the short form with 20 queues and 2,000 letters. On RabbitMQ the requests, with 20
    queues and a consumer, with the management API and without."""
    result = Result(f"dashboard on {broker}")
    if broker == "rabbitmq":
        with RabbitNode(management=True) as node, scene(node) as here:
            _count_requests(here, node, "20" if short else "60", result)
        return result
    with scene(broker) as here:
        letters = 2_000 if short else LETTERS
        _fill(here, 20 if short else QUEUES, letters)
        _add_metrics(here, 20 if short else QUEUES)
        progress(f"{letters:,} dead letters are there")
        found = _ask(here, "pages", "1" if short else "5")
        result.note(**found)
        slowest = 10 * SLOWEST if short else SLOWEST  # other tests run at the same time
        result.aim_at_most("slowest_page_s", max(found["pages_s"].values()), slowest)
        result.aim_at_most("slowest_while_reading_s", found["while_reading_s"], slowest)
        if not short:
            result.aim_at_least("progress_shown", found["progress"], 1)
    return result


def _count_requests(here: Scene, node: RabbitNode, seconds: str, result: Result) -> None:
    here.consumer("benchmarks.apps.twenty")
    broker = connect(here.url, management=node.management_url)
    # Until the management API has a first sample of a queue, which gives it ``in_hand``, it is asked by AMQP.
    until(lambda: all(_is_sampled(its) for its in _figures(broker)), 60, pause=1)
    for name, management in {"with_api": node.management_url, "without_api": ""}.items():
        found = _ask(here, "requests", seconds, POSTROOM_MANAGEMENT=management)
        progress(f"{name}: {found}")
        result.note(**{name: found})
        result.aim_at_most(f"{name}_a_minute", sum(found.values()), 200 if management else 2_000)


def _is_sampled(figures: Figures | BrokerError) -> bool:
    return isinstance(figures, Figures) and figures.consumers > 0 and figures.in_hand is not None


def _figures(broker: Broker) -> list[Figures | BrokerError]:
    return list(broker.all_figures([f"queue{number}" for number in range(20)]).values())


def _fill(here: Scene, queues: int, letters: int) -> None:
    """Half of the letters are in the first queue, and the others in nine more."""
    broker = here.broker()
    for number in range(queues):
        broker.declare(f"queue{number}")
    for start in range(0, letters, 1000):
        now = time.time()
        place = start // 1000
        queue = 0 if place % 2 else place // 2 % 9 + 1
        dead = [
            Message(event, b'{"customer": %d, "note": "%s"}' % (start + n, b"x" * 200), _headers(n, now), now)
            for n, event in enumerate(new_ids(min(1000, letters)))
        ]
        broker.add_dead(f"queue{queue}", dead)


def _add_metrics(here: Scene, queues: int) -> None:
    """Each queue has had events in each minute of the last hour, under three releases."""
    broker, now = here.broker(), time.time()
    for minute in range(60):
        counts = {f"queue{number}": Counts(number + minute, number % 3, seconds=minute) for number in range(queues)}
        record = MetricsRecord("web-1", 1, now - 3600 + 60 * minute, counts, release=f"v{minute // 20}")
        broker.publish(METRICS, [Message(new_id(), msgspec.json.encode(record), {}, now)], 0, 30)


def _headers(number: int, now: float) -> dict[str, Any]:
    reason = f"it failed: ShopError: rule {chr(65 + number % ERRORS)} refuses customer {number}"
    return {
        h.ATTEMPTS: 1,
        h.DIED: now,
        h.FIRST_FAILED: now,
        h.REASON: reason,
        h.TRACEBACK: TRACEBACK,
        h.HOST: "web-1",
    }


def _ask(here: Scene, *arguments: str, **environment: str) -> dict[str, Any]:
    done = subprocess.run(
        [sys.executable, "-m", "benchmarks.apps.dashboard", *arguments],
        env=here.environment(DJANGO_SETTINGS_MODULE="benchmarks.apps.dashboard_settings", **environment),
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    if done.returncode != 0:
        raise RuntimeError(f"benchmarks.apps.dashboard {' '.join(arguments)} failed:\n{done.stderr[-3000:]}")
    found: dict[str, Any] = json.loads(done.stdout)
    return found
