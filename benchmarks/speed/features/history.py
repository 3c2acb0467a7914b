"""The dashboard's pages with a long history, in which one attempt in 50 has failed."""

import os
import time
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

import msgspec

from benchmarks.speed.features.trial import Row, Timer, Trial, cpu_timer, warmed
from postroom.base.wire.message import Message, new_id
from postroom.brokers.segments import GapRow
from postroom.core.history.attempt import RecordedAttempt
from postroom.core.history.store import store_of
from postroom.core.history.stream import STREAM, HistoryEntry
from postroom.extend import broker

QUEUE = "bill_number"
PERIOD = 40_000.0  # seconds over which the attempts are spread
PAGES = ("/", f"/queue/{QUEUE}/", "/finished/", "/search/?q=ValueError")
ATTEMPTS_PER_ENTRY = 10
BATCH_SIZE = 1000


def dashboard(trial: Trial) -> None:
    """Four pages with a million attempts, to the same with 10,000."""
    small = _in_file(trial.here.folder / "small.db", 10_000, PAGES)
    large = _in_file(trial.here.folder / "large.db", trial.size(1_000_000), PAGES)
    trial.compare(large, small, goal=2, seconds=2)


def slowest(trial: Trial) -> None:
    """The list of the slowest among 100,000 attempts, to the list of the latest."""
    _in_file(trial.here.folder / "large.db", trial.size(100_000), ())
    feature = cpu_timer(lambda: _get("/finished/?order=slowest"))
    trial.compare(warmed(feature), warmed(cpu_timer(lambda: _get("/finished/"))), goal=None, seconds=2)


def stream(trial: Trial) -> None:
    """Four pages with 100,000 attempts in RabbitMQ's stream, to the same with a history in a file."""
    attempt_count = trial.size(100_000)
    in_file = _in_file(trial.here.folder / "large.db", attempt_count, PAGES)
    _use_history(None)
    store = store_of(broker())
    assert not store.keeps_details
    for batch in _batches(attempt_count):
        entries = []
        for start in range(0, len(batch), ATTEMPTS_PER_ENTRY):
            attempts = batch[start : start + ATTEMPTS_PER_ENTRY]
            ended = attempts[-1].ended
            entry = HistoryEntry(store.pack(attempts), [GapRow("worker", ended, ended, "", "")])
            entries.append(Message(new_id(), msgspec.json.encode(entry), {}, ended))
        broker().publish(STREAM, entries, 0, 30)
    trial.compare(_pages_timer(None, PAGES), in_file, goal=2, seconds=3)


def _in_file(path: Path, attempt_count: int, pages: tuple[str, ...]) -> Timer:
    from benchmarks.apps.features.values import bill_number

    url = f"sqlite:///{path}"
    _use_history(url)
    bill_number.with_options(delay=3600).enqueue(1)
    store = store_of(broker())
    for batch in _batches(attempt_count):
        store.add(batch)
    return _pages_timer(url, pages)


def _pages_timer(history: str | None, pages: tuple[str, ...]) -> Timer:
    show = cpu_timer(lambda: [_get(page) for page in pages])

    def timer() -> float:
        _use_history(history)
        return show()

    return warmed(timer)


def _use_history(url: str | None) -> None:
    if url is None:
        os.environ.pop("POSTROOM_HISTORY", None)
    else:
        os.environ["POSTROOM_HISTORY"] = url


def _batches(attempt_count: int) -> Iterator[list[RecordedAttempt]]:
    began = time.time() - PERIOD

    def attempt(number: int) -> RecordedAttempt:
        ended = began + PERIOD * number / attempt_count
        outcome, error = ("consumed", "") if number % 50 else ("failed", "ValueError: no such customer")
        seconds = number * 7919 % 100_003 / 100_000
        return RecordedAttempt(QUEUE, new_id(), ended, seconds, outcome, published=ended, error=error)

    attempts = map(attempt, range(attempt_count))
    while batch := list(islice(attempts, BATCH_SIZE)):
        yield batch


def _get(page: str) -> None:
    from postroom.django.dashboard.without_project import Visitor, respond

    path, _, query = page.partition("?")
    response = respond(Visitor("maria", True, None, None, None, "token"), "GET", "/queues", path, query, b"", "")
    if response.status_code != 200:
        raise RuntimeError(f"{page} has the status {response.status_code}")


ROWS = {
    "dashboard": Row(dashboard),
    "slowest": Row(slowest),
    "history-stream": Row(stream, brokers=("rabbitmq",)),
}
