"""Writes the figures of benchmarks into the tables of ``docs/performance.md``.

A table stands below a comment such as ``<!-- bench sqlite -->``. A figure that a run has not measured keeps its old
row.
"""

import os
import platform
import re
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

PAGE = Path(__file__).resolve().parents[1] / "docs" / "performance.md"

PER_SECOND = "{:,.0f} / s"
MILLISECONDS = "{:.1f} ms"
MEGABYTES = "{:.0f} MB"
SECONDS = "{:.1f} s"
SHARE = "{:.0%}"

ROWS: dict[str, dict[str, tuple[str, str]]] = {
    "defaults": {
        **{
            f"{what}: {system}": (f"{row}/{system.lower()}/rate", "{:,.1f} / s")
            for row, what in (
                ("waits", "a job that waits 1 s"),
                ("awaits", "a job that awaits 1 s"),
                ("computes", "a job that computes"),
                ("mixed", "four that wait to one that computes"),
            )
            for system in ("Postroom", "Celery", "Dramatiq", "Taskiq")
            if (row, system) != ("awaits", "Celery")
        },
        **{
            f"{row}: share of the best fixed size's rate": (f"{row}_to_best_fixed", SHARE)
            for row in ("waits", "awaits", "computes", "mixed")
        },
        **{
            f"memory under the mixed load: {system}": (f"mixed/{system.lower()}/mb", MEGABYTES)
            for system in ("Postroom", "Celery", "Dramatiq", "Taskiq")
        },
        "idle memory: `postroom worker`": ("idle/postroom/mb", MEGABYTES),
        "idle memory: `process_queue --all`": ("idle/process_queue/mb", MEGABYTES),
    },
    "jobs": {
        "the same calls in a plain loop": ("orm/loop/rate", PER_SECOND),
        "the loop with a reset": ("orm/loop with a reset/rate", PER_SECOND),
        "Postroom": ("orm/postroom/rate", PER_SECOND),
        "Postroom with `once=True`": ("orm/postroom once/rate", PER_SECOND),
        "Postroom as the backend of Django's tasks, with results": ("orm/postroom tasks/rate", PER_SECOND),
        "the same, without results, as in Celery": ("orm/postroom tasks without results/rate", PER_SECOND),
        **{
            f"{kind}{where}: share of its loop's rate": (f"{name}_to_loop{suffix}", SHARE)
            for where, suffix in (("", ""), (", with 1 ms of latency", "_with_latency"))
            for kind, name in (("a job", "postroom"), ("`once=True`", "once"), ("a task with results", "tasks"))
        },
        "Postroom, with 1 ms of latency": ("latency/postroom/rate", PER_SECOND),
        "Postroom, measured in turn with the following systems": ("peers/postroom/rate", PER_SECOND),
        "the same as Django's tasks, with results": ("peers/postroom tasks/rate", PER_SECOND),
        **{
            f"{peer}{how}": (f"peers/{peer.lower()}{name}/rate", PER_SECOND)
            for peer in ("Celery", "potatoq", "Procrastinate", "django-tasks-db")
            for how, name in (("", ""), (", tuned", " tuned"))
        },
        "jobs that wait 100 ms, in 50 threads: share of the possible rate": ("waiting/threads/share", SHARE),
        "jobs that wait 100 ms, in 50 async tasks: share of the possible rate": ("waiting/async/share", SHARE),
        "14 queues on 4 processes: memory": ("size/postroom/mb", MEGABYTES),
        "14 queues on 4 processes: CPU time of the start": ("size/postroom/cpu", SECONDS),
        "the same, started by `manage.py`": ("size/postroom by manage.py/cpu", SECONDS),
        "Celery with 4 processes: memory": ("size/celery/mb", MEGABYTES),
        "Celery with 4 processes: CPU time of the start": ("size/celery/cpu", SECONDS),
        **{
            f"async SQLAlchemy, {how}: {system}": (f"sqlalchemy_{concurrency}/{name}/rate", PER_SECOND)
            for concurrency, how in ((1, "one job at a time"), (5, "five at a time"))
            for system in ("a plain loop", "Postroom", "Taskiq", "SAQ", "Procrastinate")
            for name in [system.split()[-1].lower()]
        },
    },
    "celery": {
        **{
            f"{what}: {system}": (f"{row}/{system.lower()}/rate", PER_SECOND)
            for row, what in (("empty", "empty tasks, in two processes"), ("orm", "the real job, one at a time"))
            for system in ("Postroom", "Celery", "potatoq")
        },
        "memory for 14 queues on 4 processes: Postroom": ("size/postroom/mb", MEGABYTES),
        "memory for 14 queues on 4 processes: Celery": ("size/celery/mb", MEGABYTES),
    },
    "sqlite": {
        "publish, one by one": ("events_a_second/publish one", PER_SECOND),
        "publish, 100 at a time": ("events_a_second/publish 100", PER_SECOND),
        "consume, one by one": ("events_a_second/single worker", PER_SECOND),
        "consume, in batches": ("events_a_second/batch worker", PER_SECOND),
        "Huey consumes, on SQLite": ("events_a_second/huey", PER_SECOND),
    },
    "postgresql": {
        "publish, one by one": ("publish/postroom/one_by_one", PER_SECOND),
        "publish, 16 threads": ("publish/postroom/by_16_threads", PER_SECOND),
        "publish, 1,000 at a time": ("publish/postroom/by_1000", PER_SECOND),
        "consume, one by one": ("drains/single worker/rate", PER_SECOND),
        "consume, in batches": ("drains/batch worker/rate", PER_SECOND),
        "Gylo consumes": ("drains/gylo/rate", PER_SECOND),
        "PgQueuer consumes": ("drains/pgqueuer/rate", PER_SECOND),
        "Procrastinate consumes": ("drains/procrastinate/rate", PER_SECOND),
        "from the publish to the start of the worker, median": ("latency/postroom/p50", MILLISECONDS),
    },
    "rabbitmq": {
        "publish, one by one": ("medians/publish one/rate", PER_SECOND),
        "publish, 16 threads": ("medians/publish one by 16 threads/rate", PER_SECOND),
        "publish, 1,000 at a time": ("medians/publish many/rate", PER_SECOND),
        "consume, one by one": ("medians/single worker/rate", PER_SECOND),
        "consume, in batches": ("medians/batch worker/rate", PER_SECOND),
        "a C client that only acknowledges": ("medians/C consume/rate", PER_SECOND),
        "Celery consumes": ("medians/celery/rate", PER_SECOND),
        "Dramatiq consumes": ("medians/dramatiq/rate", PER_SECOND),
        "from the publish to the start of the worker, median": ("medians/latency/p50", MILLISECONDS),
    },
    "flows": {
        "steps, one after the other": ("steps/sequence/rate", PER_SECOND),
        "steps, in parallel": ("steps/parallel/rate", PER_SECOND),
        "async steps, one after the other": ("steps/async-sequence/rate", PER_SECOND),
        "async steps, in parallel": ("steps/async-parallel/rate", PER_SECOND),
        "DBOS Transact: steps, one after the other": ("steps/dbos sequence/rate", PER_SECOND),
        "DBOS Transact: steps, in parallel": ("steps/dbos parallel/rate", PER_SECOND),
        "DBOS Transact: async steps, one after the other": ("steps/dbos async-sequence/rate", PER_SECOND),
        "DBOS Transact: async steps, in parallel": ("steps/dbos async-parallel/rate", PER_SECOND),
        **{f"`run.each` with {width:,} items": (f"fan-out/each {width}/rate", PER_SECOND) for width in (50, 50_000)},
        "a loop of 10,000 turns: one of the first 500, median": ("turns/loop/first", MILLISECONDS),
        "a loop of 10,000 turns: one of the last 500, median": ("turns/loop/last", MILLISECONDS),
    },
    "scale": {
        **{
            f"200 queues on {broker}: share of the rate with 10": (f"queues/{broker.lower()}/share", SHARE)
            for broker in ("PostgreSQL", "RabbitMQ")
        },
        **{
            f"{how}, {size} consumer{'s' * (size > 1)}: CPU time for a job": (f"{load}/{size}/cpu_us", "{:,.0f} µs")
            for how, load in (("a backlog", "backlog"), ("enqueued one by one", "trickle"))
            for size in (1, 4, 16, 32)
        },
        "enqueued one by one, 1 consumer: WAL for a job": ("trickle/1/wal", "{:,.0f} bytes"),
        "an idle consumer: share of a core": ("idle_cores_per_consumer", "{:.2%}"),
    },
    "start": {
        "a consumer that waits": ("idle_consumer_pss_mb", MEGABYTES),
        "its executor, with an empty application": ("idle_executor_pss_mb", MEGABYTES),
    },
    "live": {
        "messages to 2,000 browsers": ("broadcast_messages_per_second", PER_SECOND),
        "from `send_event` to the browser's socket, median": ("send_event_to_socket_p50_ms", MILLISECONDS),
        "memory for each browser": ("idle_client_kb", "{:.0f} KB"),
    },
}


def write(case: str, figures: Mapping[str, Any]) -> None:
    """Renews the table of this benchmark."""
    text = PAGE.read_text("utf-8")
    table = re.search(rf"(?<=<!-- bench {case} -->\n)(?:\|.*\n)*", text)
    if table is None:
        raise SystemExit(f"{PAGE.name} has no table for the bench {case}")
    rows = dict(re.findall(r"^\| (.+?) \| (.+?) \|$", table[0], re.MULTILINE))
    measured = {label: _shown(figures, *where) for label, where in ROWS[case].items()}
    rows |= {label: shown for label, shown in measured.items() if shown}
    python = figures.get("python", platform.python_version())
    machine = f"{os.cpu_count()} cores, Python {python}, {time.strftime('%Y-%m')}"
    lines = [f"| `make bench CASE={case}` | {machine} |", "|---|---|"]
    lines += [f"| {label} | {rows[label]} |" for label in ROWS[case] if label in rows]
    PAGE.write_text(text[: table.start()] + "\n".join(lines) + "\n" + text[table.end() :], "utf-8")


def _shown(figures: Any, path: str, form: str) -> str:
    """The figure at this path, as the table has it. Empty if it was not measured."""
    for name in path.split("/"):
        if not isinstance(figures, Mapping) or name not in figures:
            return ""
        figures = figures[name]
    return form.format(figures)
