"""Compares transactions that publish and consume with and without the outbox and the inbox, on SQLite and PostgreSQL.

300-byte events. The databases write to disk at every commit (SQLite's default, PostgreSQL's ``fsync``). Medians of
interleaved rounds.
"""

import json
import statistics
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial

from msgspec import Struct

from benchmarks.apps.count import Visit, visit
from benchmarks.apps.till.queues import once_batches, once_singles, own_batches, own_singles, relayed
from benchmarks.speed.losses import purge_backlog
from postroom import Queue, configure, queue_json_publish_many
from testbed.database import Database, sqlite_database
from testbed.postgres import Postgres
from testbed.result import Result, progress
from testbed.scene import Scene, scene, until

ROUNDS = 5
PUBLISHES = 200
DRAIN, DRAINS = 10_000, 3
SINGLES = 2000
BATCHES = 60_000


class Place(Struct):
    """A scene with the project's database. Queues are empty before and after each measure."""

    here: Scene
    database: Database

    @property
    def environment(self) -> dict[str, str]:
        return {
            "DJANGO_SETTINGS_MODULE": "benchmarks.apps.till.settings",
            "SHOP_DATABASE": json.dumps(self.database.django),
        }

    def measure(self, *arguments: str) -> dict[str, float]:
        """What ``benchmarks.apps.till.measure`` prints."""
        done = subprocess.run(
            [sys.executable, "-m", "benchmarks.apps.till.measure", *arguments],
            env=self.here.environment(**self.environment),
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )
        if done.returncode != 0:
            raise RuntimeError(f"measure {' '.join(arguments)} failed:\n{done.stderr[-3000:]}")
        return {name: float(value) for name, value in json.loads(done.stdout).items()}

    def worker(self, queue: Queue[Visit], events: int) -> float:
        """How many of so many events a worker consumes a second."""
        configure(broker=self.here.url)
        file = f"drained-{queue.name}"
        queue_json_publish_many(queue, [visit(number) for number in range(events)])
        before = len(self.here.effects(file))
        consumer = self.here.start(
            *("-m", "postroom", "worker", "--app", "django", "--queue", queue.name),
            DRAIN_EVENTS=str(events),
            **self.environment,
        )
        if not until(lambda: len(self.here.effects(file)) > before, 120):
            raise RuntimeError(f"{queue.name} did not finish:\n{self.here.log()[-3000:]}")
        consumer.terminate()
        consumer.wait(20)
        return float(json.loads(self.here.effects(file)[-1])["rate"])


def run(short: bool = False, row: str | None = None) -> Result:
    """Five rounds of all rows, or of one; a single round of a fifth of the size in the short form."""
    result = Result("outbox")
    rows = ROWS if row is None else {row: ROWS[row]}
    size = 5 if short else 1
    found: dict[str, list[float]] = {}
    with ExitStack() as stack:
        server = stack.enter_context(Postgres(fsync=True))
        places: dict[str, Place] = {}
        for broker in sorted({broker for brokers, _, _ in rows.values() for broker in brokers}):
            here = stack.enter_context(scene(broker))
            for database in (sqlite_database(here.folder / "till.db"), server.create(f"till-{broker}")):
                place = places[f"{database.kind}, {broker}"] = Place(here, database)
                if here.start("-m", "django", "migrate", "--run-syncdb", "-v0", **place.environment).wait(60) != 0:
                    raise RuntimeError(f"migrate failed:\n{here.log()[-3000:]}")
        for number in range(1 if short else ROUNDS):
            for brokers, measure, _ in rows.values():
                for name, place in places.items():
                    if name.endswith(brokers):
                        for what, value in measure(place, size).items():
                            found.setdefault(f"{what}, {name}", []).append(value)
                            progress(f"round {number + 1}: {what}, {name} {value:,.2f}")
    result.note(medians={name: round(statistics.median(values), 2) for name, values in found.items()})
    for brokers, _, judge in rows.values():
        for name in places:
            if name.endswith(brokers):
                judge(result, name, partial(_ratio, found, name))
    return result


Ratio = Callable[[str, str], float]
"""Of two measures in one place."""


def _ratio(found: dict[str, list[float]], name: str, upper: str, lower: str) -> float:
    # Both were taken side by side in each round: the ratio is of rounds, not of medians.
    pairs = zip(found[f"{upper}, {name}"], found[f"{lower}, {name}"], strict=True)
    return statistics.median(one / other for one, other in pairs)


def _drain(place: Place, size: int) -> dict[str, float]:
    events = DRAIN // size
    rates = place.measure("drain", str(events), str(DRAINS))
    purge_backlog(place.here, [relayed.name], expected=DRAINS * events + 1)  # The first event only connects.
    return rates


def _judge_drain(result: Result, name: str, ratio: Ratio) -> None:
    result.aim_at_least(f"drain, {name}", ratio("relay", "publish_many"), 0.5)


def _publish(place: Place, size: int) -> dict[str, float]:
    return place.measure("publish", str(PUBLISHES // size))


def _judge_publish(result: Result, name: str, ratio: Ratio) -> None:
    result.aim_at_most(f"publish, {name}", ratio("publish", "bare"), 1.5)
    # Without the commit, which is most of a transaction's time: what the statement and what surrounds it cost.
    result.note(**{f"a hundred in a transaction, {name}": round(ratio("publish 100", "bare 100"), 2)})


WORKERS = {once_batches: BATCHES, own_batches: BATCHES, once_singles: SINGLES, own_singles: SINGLES}


def _once(place: Place, size: int) -> dict[str, float]:
    return {queue.name: place.worker(queue, events // size) for queue, events in WORKERS.items()}


def _judge_once(result: Result, name: str, ratio: Ratio) -> None:
    result.aim_at_least(f"once batches, {name}", ratio("once-batches", "own-batches"), 0.7)
    result.aim_at_least(f"once singles, {name}", ratio("once-singles", "own-singles"), 0.6)


Row = tuple[tuple[str, ...], Callable[[Place, int], dict[str, float]], Callable[[Result, str, Ratio], None]]

# On which brokers: on both where it is in what is measured.
ROWS: dict[str, Row] = {
    "drain": (("sqlite", "rabbitmq"), _drain, _judge_drain),
    "publish": (("sqlite",), _publish, _judge_publish),
    "once": (("sqlite",), _once, _judge_once),
}
