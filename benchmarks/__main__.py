"""``python -m benchmarks [CASE]`` runs a benchmark, or lists the benchmarks."""

import importlib
import sys

from testbed.cases import BROKERS, CaseParser
from testbed.result import progress

from . import page

BENCHES = {
    "regression": "compares this source with the last release, and fails on a loss beyond the noise"
    " (rows: enqueue, start, flow, sqlite, rabbitmq, postgresql)",
    "features": "compares what options, rates, flows, large values, tests and commands cost with a baseline for each"
    " (rows: see benchmarks/README.md)",
    "defaults": "compares postroom worker with Celery, Dramatiq and Taskiq, without options and tuned"
    " (rows: waits, brief, awaits, computes, mixed, idle)",
    "everyday": "measures how long jobs wait under mixed traffic, beside Dramatiq (rows: plain, small, large, seeds)",
    "fleet": "measures two workers with slow jobs on each broker, beside Dramatiq (rows: backlog, added, restart)",
    "mail": "sends 200 slow mails and a password reset with the email app, beside a job and Dramatiq",
    "jobs": "compares real jobs with loops and other systems (rows: orm, latency, peers, waiting, size, sqlalchemy)",
    "tasks": "compares backends for Django's tasks, with their defaults and tuned"
    " (rows: enqueue, empty, waits, awaits, behind, check)",
    "keys": "measures jobs with keys under a backlog, also against the checkout in BASELINE"
    " (rows: rates, neighbour, cost, limits)",
    "saas": "measures 100,000 run-time schedules, and the output of jobs (rows: schedules, output, view)",
    "bulk": "compares enqueue_many of a job with queue_json_publish_many",
    "requests": "times requests that enqueue a job beside a session, also against the checkout in BASELINE",
    "celery": "compares Celery's tasks on Postroom with Celery's worker and potatoq (rows: empty, orm, size)",
    "sqlite": "compares the SQLite broker with plain sqlite3 and Huey",
    "rabbitmq": "compares with a C client and other Python systems (rows: drains, peers, work, publish, latency)",
    "postgresql": "compares with bare statements and other Python systems, also beside an open transaction"
    " (rows: drains, publish, latency, million, open-transaction)",
    "scale": "compares 200 queues with 10, and up to 32 consumers of one PostgreSQL (rows: queues, consumers)",
    "growth": "compares the cost of operations at ten times the jobs, workers and stored jobs, and rates with 0.5.0"
    " (rows: jobs, workers, ready, delayed, dead, kept, history, or costs for these seven; spread, rates; routine)",
    "flows": "compares the steps of flows with plain events and with DBOS Transact"
    " (rows: steps, short, fan-out, turns, sleeping)",
    "metrics": "compares the single-event worker of the bench rabbitmq with and without metrics",
    "history": "compares consumers with and without the history, and searches 10 million attempts"
    " (rows: drain, job, details, search, bound)",
    "outbox": "compares transactions that publish and consume with and without Postroom (rows: drain, publish, once)",
    "wake": "measures the time from publish to the start of consume, in two processes on SQLite",
    "journeys": "counts the calls and files that an event passes to the broker, and to the worker and back",
    "live": "compares the live server with a plain aiohttp broadcaster, at up to 10,000 clients",
    "live-peers": "compares the live server with nchan, Socket.IO and Django Channels, where they are installed",
    "roundtrip": "sends chat messages from one browser to another, and those of many people through one worker",
    "live-start": "measures how soon a live server serves after a crash, with a million events in the stream",
    "start": "measures time and memory of the import, the commands and idle processes",
    "dashboard": "times the dashboard's pages with 1,000 queues and 100,000 dead letters, and counts its requests",
}
ON_EACH_BROKER = ("mail", "bulk", "live", "live-start", "roundtrip", "dashboard", "history", "growth")
SQL_BROKERS = ("sqlite", "postgresql")
BROKERS_OF_CASES = {
    **dict.fromkeys(ON_EACH_BROKER, BROKERS),
    "scale": ("rabbitmq", "postgresql"),
    "keys": SQL_BROKERS,
    "saas": SQL_BROKERS,
}
BROKERS_OF_ROWS = {
    ("growth", "routine"): ("rabbitmq",),
    ("history", "job"): ("postgresql",),
    ("history", "details"): ("postgresql",),
    ("history", "search"): SQL_BROKERS,
    ("history", "bound"): SQL_BROKERS,
    ("saas", "view"): ("postgresql",),
    ("scale", "consumers"): ("postgresql",),
}
"""The rows that run on fewer brokers than their case."""


def main() -> int:
    parser = CaseParser("benchmarks", BENCHES)
    parser.add_argument("--write", action="store_true", help="also write the figures into their table in the docs")
    args = parser.parse_case()
    module = importlib.import_module(f"benchmarks.speed.{args.case.replace('-', '_')}")
    brokers = BROKERS_OF_ROWS.get((args.case, args.row), BROKERS_OF_CASES.get(args.case, ()))
    if args.case == "growth" and args.row in ("costs", *module.SIZE_ROWS):
        brokers = SQL_BROKERS
    if args.case == "features" and args.broker:  # Without a choice, one run covers all brokers.
        brokers = BROKERS
    held = True
    for options in parser.runs(args, module, brokers):
        result = module.run(**options)
        for miss in result.describe_misses():
            progress(miss)
        print(result.line(), flush=True)
        if args.write:
            page.write(args.case, result.figures)
        held = held and result.held
    return 0 if held else 1


if __name__ == "__main__":
    sys.exit(main())
