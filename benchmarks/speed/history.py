"""What the history costs, how fast it answers, and whether it keeps its bound.

- ``drain``: one worker drains empty events, with the history and without, in turns.
- ``job``: the same for the job of the bench ``jobs``, which reads a row and saves it. It runs on PostgreSQL only.
- ``details``: a worker's CPU time for that job, which also logs three lines, with ``keep_details="failures"`` and
  with the default. It runs on PostgreSQL only.
- ``search``: 10 million attempts of 8 queues, each with two named fields, are searched and paged, in the store and
  in the dashboard. They are written once in bursts, and once as a consumer writes a steady load for a week: a few
  attempts in each second.
- ``bound``: consumers write several times the size limit, while the bytes on disk are watched.

A stream on RabbitMQ has the broker's bound, and a search reads only its latest part, so only ``drain`` runs there.
"""

import random
import re
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from statistics import mean
from urllib.request import HTTPCookieProcessor, build_opener

from msgspec import structs

from benchmarks.apps.detailed import detailed
from benchmarks.apps.drain import singles
from benchmarks.speed import jobs
from benchmarks.speed.bench import Bench, Figures, rounded, rounds
from benchmarks.speed.jobs_bench import Project
from postroom import queue_json_publish_many
from postroom.base.settings import HistoryOptions
from postroom.base.wire.message import new_id
from postroom.brokers.segments import GapRow
from postroom.core.history.attempt import RecordedAttempt
from postroom.core.history.store import HistoryStore, store_of
from testbed.processes import cpu_of_ended_children, exact_cpu, tree
from testbed.rabbit import free_ports
from testbed.result import Result, progress
from testbed.scene import Scene, scene, until
from testbed.waiting import TIMEOUT

DRAIN, DRAIN_ROUNDS = 100_000, 7
DETAILS_JOBS, DETAILS_ROUNDS, DETAILS_SECONDS = 300, 100, 60
RECORDS, QUEUES, CUSTOMERS = 10_000_000, 8, 100_000
WEEK = 7 * 86400 - 7200  # so that nothing expires during the bench
BOUND = 10_000_000
MAX_ATTEMPT_SIZE = 150
"""The manual's 120 bytes, and a margin for the space that the database has not reused yet."""


def run(broker: str = "sqlite", short: bool = False, row: str | None = None) -> Result:
    """The short form has a thousandth of the attempts, and one round of each ratio, which says little."""
    result = Result("history")
    result.note(broker=broker)
    for name, (measure, brokers) in ROWS.items():
        if row in (None, name) and broker in brokers:
            measure(result, broker, short)
    return result


def _drain(result: Result, broker: str, short: bool) -> None:
    with scene(broker) as here, closing(Bench(here, 20 if short else 1)) as bench:
        measures = {
            "with": partial(bench.drain, singles, DRAIN),
            "without": partial(bench.drain, singles, DRAIN, POSTROOM_HISTORY="off"),
        }
        _, found = rounds(measures, 1 if short else DRAIN_ROUNDS, 120)
        if not store_of(here.broker()).find(limit=1):
            raise RuntimeError("nothing was recorded")
    result.note(drain=found)
    result.aim_at_least("drain_to_without", found["with"]["rate"] / found["without"]["rate"], 0.1 if short else 0.75)


def _job(result: Result, broker: str, short: bool) -> None:
    plain = jobs.OURS["postroom"]
    off = structs.replace(plain, settings=plain.settings | {"POSTROOM": {"BROKER": "database", "HISTORY": "off"}})
    with scene(broker) as here, ExitStack() as stack:
        project = Project(here, stack)
        contenders = {"with": plain, "without": off}
        sites = {name: stack.enter_context(closing(project.site(each))) for name, each in contenders.items()}
        _, found = jobs.in_turn(sites, stack, short)
    result.note(job=found)
    result.aim_at_least("job_to_without", found.ratio("with", "without"), 0.1 if short else 0.97)


def _details(result: Result, broker: str, short: bool) -> None:
    with scene(broker) as here, ExitStack() as stack:
        project = Project(here, stack)
        measures = {level: _start_logging_worker(project, stack, level) for level in ("failures", "nothing")}
        for measure in measures.values():
            measure()  # The first figure includes the worker's start.
        done, found = rounds(measures, 1 if short else DETAILS_ROUNDS, DETAILS_SECONDS)
        if "saved order" not in here.log():
            raise RuntimeError("the jobs have logged nothing")
    # A median could leave out the rounds in which the history is written.
    means = {level: mean(each["cpu_ms"] for each in figures) for level, figures in found.each.items()}
    result.note(details={"rounds": done, "cpu_ms": rounded(means)})
    result.aim_at_most("failures_cpu_to_default", means["failures"] / means["nothing"], 10 if short else 1.05)


def _start_logging_worker(project: Project, stack: ExitStack, level: str) -> Callable[[], Figures]:
    """Returns a function that gives the worker a backlog, and returns the CPU time for each job. That includes all
    its processes, and what they have done since the previous call."""
    plain = jobs.OURS["postroom"]
    settings = {"POSTROOM": {"BROKER": "database", "KEEP_DETAILS": level}, "QUEUES": {"orders": ("work_and_log", {})}}
    site = stack.enter_context(closing(project.site(structs.replace(plain, settings=plain.settings | settings))))
    worker = stack.enter_context(site.at_work())
    seconds = 0.0

    def measure() -> Figures:
        nonlocal seconds
        before = seconds
        site.ask("orders", DETAILS_JOBS, site.queues)
        seconds = sum(exact_cpu(pid) + cpu_of_ended_children(pid) for pid in tree(worker))
        return {"cpu_ms": 1000 * (seconds - before) / DETAILS_JOBS}

    site.ask("orders", jobs.WARM_UP, site.queues)
    return measure


def _search(result: Result, broker: str, short: bool) -> None:
    records, seconds = (RECORDS // 1000, WEEK // 1000) if short else (RECORDS, WEEK)
    for way, at_once in (("bursts", 50_000), ("steady", -(-records // seconds))):
        with scene(broker) as here, closing(here.broker()) as its:
            for number in range(QUEUES):
                its.declare(f"queue{number}")
            store = HistoryStore(its, HistoryOptions(size=2_000_000_000))
            first = _fill(store, records, at_once, seconds)
            searches = _searches(store, first) | _pages(here, first)
            times = {name: round(_slowest(search), 4) for name, search in searches.items()}
            result.note(**{way: {**times, "bytes_for_each": round(store.size() / records, 1)}})
            result.aim_at_most(f"{way}_slowest", max(times.values()), 0.5)
            if not short:
                result.at_most(f"{way}_bytes_for_each", store.size() / records, MAX_ATTEMPT_SIZE)


def _fill(store: HistoryStore, records: int, at_once: int, seconds: float) -> RecordedAttempt:
    """Packs so many attempts at a time, as a consumer does in a second, and returns the first. To save time, the
    segments of ten minutes are appended together. They are then merged as usual."""
    began, chance = time.time() - seconds, random.Random(1)
    segments, first, appended = [], None, began
    for start in range(0, records, at_once):
        now, queue = began + seconds * start / records, f"queue{start // at_once % QUEUES}"
        attempts = []
        for number in range(start, min(records, start + at_once)):
            ended, took = now + (number - start) * 1e-5, chance.random()
            attempt = RecordedAttempt(
                queue, new_id(), ended, took, "consumed", 1, ended - 1, "web-1", 4711, "3f9a1c2b"
            )
            attempt.fields = {"order": [str(number)], "customer": [f"c{number % CUSTOMERS}@example.com"]}
            if number % 1000 == 0:
                attempt.outcome, attempt.error, attempt.parent_id = "failed", "HTTPError: 503", f"parent-{number}"
            attempts.append(attempt)
        first = first or attempts[0]
        segments += store.pack(attempts)
        if now > appended + 600 or start + at_once >= records:
            store.append(segments, [GapRow("bench", now, now, "", "")])
            store.maintain()
            segments, appended = [], now
        if start % 1_000_000 < at_once:
            progress(f"{start:,} attempts")
    assert first is not None
    return first


def _searches(store: HistoryStore, first: RecordedAttempt) -> dict[str, Callable[[], object]]:
    """Each search returns something true if it has found what it must."""
    middle = store.find(until=(first.ended + time.time()) / 2, limit=1)[0].cursor
    return {
        "id": lambda: store.find(id=first.id) == [first],
        "unknown_id": lambda: not store.find(id="unknown") and store.gaps(),
        "order": lambda: store.find(value="0", field="order") == [first],
        "customer": partial(store.find, value="c0@example.com"),
        "children": lambda: store.find(parent="parent-0") == [first],
        "first_page": store.find,
        "middle_page": partial(store.find, before=middle),
        "page_of_queue": partial(store.find, queues=["queue0"], before=middle),
        "page_of_failures": partial(store.find, outcome="failed"),
    }


def _pages(here: Scene, first: RecordedAttempt) -> dict[str, Callable[[], object]]:
    """Starts the dashboard. Each of the returned functions loads a page, and says whether it shows what it must."""
    here.start("-m", "postroom", "dashboard", "--listen", f"127.0.0.1:{free_ports(1)[0]}")
    find_address = partial(re.search, r"(http://127\S+/)\?token=\S+")
    until(lambda: find_address(here.log()) is not None, TIMEOUT)
    address = find_address(here.log())
    if address is None:
        raise RuntimeError(f"the dashboard has not started:\n{here.log()[-3000:]}")
    browser = build_opener(HTTPCookieProcessor())
    browser.open(address[0]).close()

    def shows(path: str, text: str) -> bool:
        with browser.open(address[1] + path) as page:
            return text in page.read().decode()

    found = f"event/{first.queue}/?id={first.id}"
    return {
        "dashboard_id": partial(shows, f"search/?q={first.id}", found),
        "dashboard_order": partial(shows, "search/?q=order%3D0", found),
        "dashboard_customer": partial(shows, "search/?q=c0%40example.com", "event/queue"),
        "dashboard_event": partial(shows, found, first.error),
        "dashboard_finished": partial(shows, "finished/", "event/queue"),
        "dashboard_failed": partial(shows, "finished/?outcome=failed", first.error),
        "dashboard_queue": partial(shows, f"queue/{first.queue}/", first.queue),
        "dashboard_overview": partial(shows, "", first.queue),
    }


def _slowest(search: Callable[[], object]) -> float:
    times = []
    for _ in range(3):
        began = time.monotonic()
        if not search():
            raise RuntimeError(f"{search} has not found what it must")
        times.append(time.monotonic() - began)
    return max(times)


def _bound(result: Result, broker: str, short: bool) -> None:
    events = 2000 if short else 10_000  # of about 8 kB, which do not compress
    with scene(broker) as here, closing(Bench(here, 1)), closing(here.broker()) as its:
        store = HistoryStore(its, HistoryOptions(size=BOUND))
        for _ in range(2):
            here.consumer("benchmarks.apps.detailed", POSTROOM_HISTORY_SIZE=str(BOUND))
        most = 0

        def is_drained() -> bool:
            nonlocal most
            files = Path(store.where).parent.glob("*") if broker == "sqlite" else ()
            with suppress(FileNotFoundError):  # the journal comes and goes
                most = max(most, store.size(), sum(file.stat().st_size for file in files))
            figures = its.figures("detailed")
            return not figures.ready and not figures.in_hand

        for _ in range(events // 500):
            queue_json_publish_many(detailed, [random.randbytes(8000).hex() for _ in range(500)])
            if not until(is_drained, TIMEOUT, pause=0.01):
                raise RuntimeError(f"the events are not consumed:\n{here.log()[-3000:]}")
        settled = time.monotonic() + 3
        until(lambda: is_drained() and time.monotonic() > settled, TIMEOUT, pause=0.01)
        result.at_least("attempts_kept", len(store.find(limit=events)), 100)
        result.at_most("bytes_to_bound", most / BOUND, 1.0)


ROWS = {
    "drain": (_drain, ("sqlite", "postgresql", "rabbitmq")),
    "job": (_job, ("postgresql",)),
    "details": (_details, ("postgresql",)),
    "search": (_search, ("sqlite", "postgresql")),
    "bound": (_bound, ("sqlite", "postgresql")),
}
