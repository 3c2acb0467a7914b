"""Writes the figures of benchmarks into the tables of ``docs/performance.md`` and ``benchmarks/README.md``.

A table stands below a comment such as ``<!-- bench sqlite -->``. A figure that a run has not measured keeps its old
value. In a table with a column for each system, a figure's label is ``row: column``.
"""

import os
import platform
import re
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from testbed.scene import ROOT

from . import chart

PAGES = (ROOT / "docs" / "performance.md", ROOT / "benchmarks" / "README.md")
CHART = ROOT / "docs" / "images" / "everyday.svg"

PER_SECOND = "{:,.0f} / s"
MILLISECONDS = "{:.1f} ms"
MEGABYTES = "{:.0f} MB"
SECONDS = "{:.1f} s"

SYSTEMS = ("Postroom", "Celery", "Dramatiq", "Taskiq")
LOADS = {"waits": "an I/O-bound job of 1 s", "awaits": "an async I/O-bound job of 1 s", "computes": "a CPU-bound job"}
TUNED_SYSTEMS = {"Postroom": "postroom", "Celery": "celery tuned", "Dramatiq": "dramatiq tuned"}
TUNED_LOADS = {"waits": LOADS["waits"], "brief": "an I/O-bound job of 50 ms", "computes": LOADS["computes"]}
EVERYDAY_SYSTEMS = {"Postroom": "postroom", "Dramatiq": "dramatiq", "Dramatiq, tuned": "dramatiq tuned"}
EVERYDAY_MEASURES = {
    "the 95th percentile of the waits": ("p95_ms", "{:,.0f} ms"),
    "the longest wait": ("longest_ms", "{:,.0f} ms"),
    "a burst of 300 invitations": ("burst_seconds", SECONDS),
}
EVERYDAY_HEADINGS = (
    "other jobs: the 95th percentile of their waits",
    "other jobs: the longest wait",
    "the burst's 300 jobs: time until all have finished",
)
"""The chart's heading for each measure. The waits leave out the jobs of the burst."""
TASK_PEERS = ("django-tasks-db", "django-ox", "dj-queue", "django-vtasks")
TASK_BACKENDS = ("Postroom", *TASK_PEERS)
TASK_ENQUEUES = {"an enqueue": "outside_ms", "an enqueue in a transaction": "in_transaction_ms"}
TASK_LOADS = {
    "empty": ("empty tasks", PER_SECOND),
    "waits": ("tasks that wait 0.2 s", PER_SECOND),
    "awaits": ("async tasks that wait 0.2 s", PER_SECOND),
    "behind": ("a quick task's wait behind 500 slow ones", "{:.2f} s"),
}

MAIL_WAYS = {"`send_mail` in a loop": "loop", "`send_messages`": "bulk", "`@job`": "job", "Dramatiq": "dramatiq"}
MAIL_MEASURES = {"all have arrived after": "seconds", "a password reset waits": "reset_seconds"}

FLEET_SYSTEMS = {
    "SQLite": "sqlite",
    "PostgreSQL": "postgresql",
    "RabbitMQ": "rabbitmq",
    "Dramatiq": "dramatiq",
    "Dramatiq, tuned": "dramatiq tuned",
}
FLEET_MEASURES = {
    "two workers finish the backlog in": ("backlog", "seconds", SECONDS),
    "an added worker starts its first job after": ("added", "first_job_seconds", SECONDS),
    "the added worker's share of the remaining jobs": ("added", "share_percent", "{:.0f} %"),
    "with the added worker, the backlog takes": ("added", "seconds", SECONDS),
    "a job's longest wait in a rolling restart": ("restart", "longest_wait_ms", "{:,.0f} ms"),
    "jobs that ran twice in that restart": ("restart", "twice", "{:.0f}"),
}

FEATURE_BROKERS = {"SQLite": "sqlite", "PostgreSQL": "postgresql"}
FEATURE_OPTIONS = {
    "`rate`": "rate",
    "`limit`": "limit",
    "`limit` with `limit_by`": "limit-by",
    "`fair_by`": "fair-by",
    "`order_by`": "order-by",
    "`unique_by`": "unique-by",
    "`keep_results`": "keep-results",
    "`once`, with SQLAlchemy": "once",
    "a job that fails and becomes a dead letter": "dead-letter",
    "a job that fails once, and then succeeds": "retry",
    "a job that enqueues another, with that one's run": "job-enqueues",
    "the same with `aenqueue`": "job-aenqueues",
    "one line of output, with `keep_results`": "output",
    "an argument of 100 KB": "large-argument",
}

SHORT_FLOWS = {
    "empty": "empty flows",
    "three_steps": "flows of three steps",
    "sleeping": "flows with a sleep",
    "three_parallel": "flows of three parallel steps",
}

COLUMNS = {
    "defaults": SYSTEMS,
    "everyday": tuple(EVERYDAY_SYSTEMS),
    "features": tuple(FEATURE_BROKERS),
    "fleet": tuple(FLEET_SYSTEMS),
    "mail": tuple(MAIL_WAYS),
    "tasks": TASK_BACKENDS,
}

BASE = "100 jobs, 2 workers"
FLEET = "100 jobs, 20 workers"
LARGE = "1,000 jobs, 2 workers"
IDLE_WORKER = f"capacity/{LARGE}/idle minute of a worker"

ROWS: dict[str, dict[str, tuple[str, str]]] = {
    "defaults": {
        **{
            f"{what}: {system}": (f"{row}/{system.lower()}/rate", "{:,.1f} / s")
            for row, what in LOADS.items()
            for system in SYSTEMS
            if (row, system) != ("awaits", "Celery")
        },
        **{
            f"an I/O-bound job of 50 ms: {system}": (f"brief/{system.lower()}/rate", "{:,.1f} / s")
            for system in SYSTEMS
        },
        **{
            f"{what}, tuned: {label}": (f"{row}/{contender}/steady", "{:,.1f} / s")
            for row, what in TUNED_LOADS.items()
            for label, contender in TUNED_SYSTEMS.items()
            if (row, contender) != ("computes", "celery tuned")
        },
        "a CPU-bound job, tuned: Celery": ("computes/celery/steady", "{:,.1f} / s"),
        "idle memory: Postroom": ("idle/postroom/mb", MEGABYTES),
    },
    "everyday": {
        **{
            f"{measure}: {label}": (f"plain/{contender}/{figure}", form)
            for measure, (figure, form) in EVERYDAY_MEASURES.items()
            for label, contender in EVERYDAY_SYSTEMS.items()
        },
        "the longest wait with `--memory 512MB`: Postroom": ("small/postroom/longest_ms", "{:,.0f} ms"),
        "memory of a large application: Postroom": ("large/postroom/mb", MEGABYTES),
        "memory of a large application: Dramatiq, tuned": ("large/dramatiq tuned/mb", MEGABYTES),
    },
    "fleet": {
        f"{measure}: {label}": (f"{row}/{contender}/{figure}", form)
        for measure, (row, figure, form) in FLEET_MEASURES.items()
        for label, contender in FLEET_SYSTEMS.items()
    },
    "mail": {
        f"{measure}: {label}": (f"{way}/{figure}", SECONDS)
        for measure, figure in MAIL_MEASURES.items()
        for label, way in MAIL_WAYS.items()
    },
    "jobs": {
        "Postroom": ("peers/postroom/rate", PER_SECOND),
        **{
            f"{peer}{how}": (f"peers/{peer.lower()}{name}/rate", PER_SECOND)
            for peer in ("Celery", "Procrastinate")
            for how, name in (("", ""), (", tuned", " tuned"))
        },
    },
    "tasks": {
        **{
            f"{label}: {backend}": (f"enqueue/{backend.lower()}/{figure}", "{:.2f} ms")
            for label, figure in TASK_ENQUEUES.items()
            for backend in TASK_BACKENDS
        },
        **{
            f"{label}: {backend}": (f"{row}/{backend.lower()}", form)
            for row, (label, form) in TASK_LOADS.items()
            for backend in TASK_BACKENDS
        },
        **{
            f"{label}, tuned: {peer}": (f"{row}/{peer} tuned", form)
            for row, (label, form) in TASK_LOADS.items()
            for peer in TASK_PEERS
        },
        "time added to `manage.py check`: Postroom": ("check/postroom", "{:.0f} ms"),
    },
    "sqlite": {
        "enqueue, one by one": ("events_a_second/publish one", PER_SECOND),
        "one worker runs a backlog": ("events_a_second/single worker", PER_SECOND),
    },
    "postgresql": {
        "enqueue, one by one": ("publish/postroom/one_by_one", PER_SECOND),
        "one worker runs a backlog": ("drains/single worker/rate", PER_SECOND),
        "from the enqueue to the start of the job, median": ("latency/postroom/p50", MILLISECONDS),
    },
    "rabbitmq": {
        "enqueue, one by one": ("medians/publish one/rate", PER_SECOND),
        "one worker runs a backlog": ("medians/single worker/rate", PER_SECOND),
        "from the enqueue to the start of the job, median": ("medians/latency/p50", MILLISECONDS),
    },
    "features": {
        f"{option}: {label}": (f"{row}/{broker}/ratio", "{:.1f}")
        for option, row in FEATURE_OPTIONS.items()
        for label, broker in FEATURE_BROKERS.items()
    },
    "keys": {
        **{
            shape: (f"{shape}, 10 ms/this", PER_SECOND)
            for shape in ("plain", "one ordered key", "1000 ordered keys", "1000 limited keys")
        },
        "a tenant's wait behind another's 1,000,000 jobs": ("neighbour_seconds", "{:.2f} s"),
    },
    "flows": {
        "steps, one after the other": ("steps/sequence/rate", PER_SECOND),
        "steps, in parallel": ("steps/parallel/rate", PER_SECOND),
        "DBOS Transact: steps, one after the other": ("steps/dbos sequence/rate", PER_SECOND),
        "DBOS Transact: steps, in parallel": ("steps/dbos parallel/rate", PER_SECOND),
        **{
            f"{label}{flows}": (f"short/{contender}{name}/rate", PER_SECOND)
            for name, flows in SHORT_FLOWS.items()
            for label, contender in (("", ""), ("DBOS Transact: ", "dbos "))
        },
    },
    "saas": {
        "an idle worker with 100,000 schedules: share of a core": ("percent_with_schedules", "{:.1f} %"),
        "10,000 schedules that are due at once have run after": ("seconds_until_all_have_run", SECONDS),
        "1,000 chunks a second reach a reader after, median": ("median_ms", "{:.0f} ms"),
        "50 jobs with 200 readers: the same": ("many_readers/median_ms", "{:.0f} ms"),
    },
    "scale": {
        "a backlog, 1 worker: CPU time for a job": ("backlog/1/cpu_us", "{:,.0f} µs"),
        "enqueued one by one, 1 worker: CPU time for a job": ("trickle/1/cpu_us", "{:,.0f} µs"),
        "enqueued one by one, 32 workers: CPU time for a job": ("trickle/32/cpu_us", "{:,.0f} µs"),
        "enqueued one by one, 1 worker: WAL for a job": ("trickle/1/wal", "{:,.0f} bytes"),
    },
    "growth": {
        "an idle worker: statements a minute": (f"{IDLE_WORKER}/statements", "{:,.0f}"),
        "an idle worker: the server's CPU time a minute": (f"{IDLE_WORKER}/server_ms", "{:,.0f} ms"),
        "an enqueue beside 2 idle workers: the server's CPU time": (f"costs/{BASE}/enqueue/server_ms", MILLISECONDS),
        "an enqueue beside 20 idle workers: the same": (f"costs/{FLEET}/enqueue/server_ms", MILLISECONDS),
        "`status` of a running job: the same": (f"costs/{BASE}/status_running/server_ms", MILLISECONDS),
        "the overview with 1,000 jobs: CPU time of all processes": (f"costs/{LARGE}/overview/cpu_ms", "{:,.0f} ms"),
        "connections of a worker after its jobs": (f"capacity/{FLEET}/after jobs/worker_connections", "{:.0f}"),
        "connections of a web process, at most": (f"capacity/{FLEET}/after enqueue/web_connections", "{:.0f}"),
    },
    "live": {
        "messages to 2,000 browsers": ("broadcast_messages_per_second", PER_SECOND),
        "from `send_event` to the browser's socket, median": ("send_event_to_socket_p50_ms", MILLISECONDS),
        "memory for each browser": ("idle_client_kb", "{:.0f} KB"),
    },
}


def read(case: str) -> dict[str, str]:
    """Returns the figures in the table of this benchmark, by their labels."""
    _, table = _find_table(case)
    return _parse_table(case, table[0])


def write(case: str, figures: Mapping[str, Any]) -> None:
    """Renews the table of this benchmark, and for ``everyday`` also the README's chart."""
    page, table = _find_table(case)
    shown = _parse_table(case, table[0])
    measured = {label: _shown(figures, *where) for label, where in ROWS[case].items()}
    shown |= {label: figure for label, figure in measured.items() if figure}
    python = figures.get("python", platform.python_version())
    machine = f"{os.cpu_count()} cores, Python {python}, {time.strftime('%Y-%m')}"
    before, after = table.string[: table.start()], table.string[table.end() :]
    page.write_text(before + _format_table(case, machine, shown) + after, "utf-8")
    if case == "everyday":
        _draw_everyday(shown)


def _find_table(case: str) -> tuple[Path, re.Match[str]]:
    for page in PAGES:
        table = re.search(rf"(?<=<!-- bench {case} -->\n)(?:\|.*\n)*", page.read_text("utf-8"))
        if table is not None:
            return page, table
    raise SystemExit(f"no page has a table for the bench {case}")


def _parse_table(case: str, table: str) -> dict[str, str]:
    shown = {}
    for line in table.splitlines()[2:]:
        row, *cells = (cell.strip() for cell in line.split("|")[1:-1])
        shown |= {label: cell for label, cell in zip(_labels(case, row), cells, strict=True) if cell}
    return shown


def _labels(case: str, row: str) -> list[str]:
    return [f"{row}: {column}" for column in COLUMNS[case]] if case in COLUMNS else [row]


def _format_table(case: str, machine: str, shown: Mapping[str, str]) -> str:
    command = f"`make bench CASE={case}`"
    if case in COLUMNS:
        head = [f"{command}: {machine}", *COLUMNS[case]]
        rows = list(dict.fromkeys(label.rpartition(": ")[0] for label in ROWS[case]))
    else:
        head = [command, machine]
        rows = list(ROWS[case])
    lines = [f"| {' | '.join(head)} |", "|---" * len(head) + "|"]
    for row in rows:
        cells = [shown.get(label, "") for label in _labels(case, row)]
        lines.append(f"| {row} | {' | '.join(cells)} |")
    return "\n".join(lines) + "\n"


def _draw_everyday(rows: Mapping[str, str]) -> None:
    groups = {
        heading: {system: rows[f"{measure}: {system}"] for system in EVERYDAY_SYSTEMS}
        for heading, measure in zip(EVERYDAY_HEADINGS, EVERYDAY_MEASURES, strict=True)
    }
    CHART.write_text(chart.bars("A burst amid other jobs: shorter is better", groups), "utf-8")


def _shown(figures: Any, path: str, form: str) -> str:
    """The figure at this path, as the table has it. Empty if it was not measured."""
    for name in path.split("/"):
        if not isinstance(figures, Mapping) or name not in figures:
            return ""
        figures = figures[name]
    if isinstance(figures, str):  # A bound, such as "over 3 s".
        return figures
    return form.format(figures)
