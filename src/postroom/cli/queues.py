"""Shows a line for each queue: how many jobs wait, run or failed, and how fast they are done.

READY jobs wait for a worker. RUNNING FOR is the run time of the longest-running job. RETRYING jobs wait for their
next attempt, SCHEDULED ones for their time, and DEAD counts dead letters. OUTBOX counts the jobs in the outbox, if
there is one. RATE is in jobs finished per second, and TO CLEAR is the estimated drain time. A dash means unknown, and
a sign such as ``≥`` that only some of the jobs were read.

The last column names some problems (see ``postroom check``), and counts prefetched jobs and waiting flows.

A flow's line includes its helper queues ``NAME.steps`` and ``NAME.signals``. The last column says how many jobs wait
or are dead in each. The JSON object lists them as queues of their own.

``--sort`` adds what the jobs have cost in a period: their total RUN TIME and CPU TIME, and the most MEMORY that they
added to a process. A range or ``shared`` means that other queues ran in the same process, and ``≥`` that only some
jobs were measured.

The JSON object has ``queues``, the total ``delayed``, and ``without_queue``, which counts the jobs that came due
while their queue did not exist. With ``--sort``, it also has the Unix time ``cost_since``, and each queue has a
``cost`` with the bounds ``least`` and ``most`` of its ``time``, ``cpu`` and ``memory``. Unknown values are null.
"""

import sys
import time
from typing import Any

from msgspec import structs

from postroom.base.formatting import (
    UNKNOWN,
    first_line,
    format_count,
    format_duration,
    format_rate,
    format_time,
    pluralize,
)
from postroom.base.policy.checks import CheckState, CheckThresholds
from postroom.base.policy.culprits import find_failing_key
from postroom.base.policy.failures import endless_retries
from postroom.base.text.printable import json_line, safe, show
from postroom.base.wire.stream import is_stream
from postroom.brokers.base import Broker
from postroom.errors import BrokerError
from postroom.operate.events.outbox import read_outboxes
from postroom.operate.health.costs import COST_LABELS, UNKNOWN_COST, CostReader, QueueCost
from postroom.operate.health.delayed import DelayedCounter
from postroom.operate.health.figures import figures_of_listed_queue
from postroom.operate.health.listing import ListedQueue, QueueListing, list_queues
from postroom.operate.health.periods import PERIODS
from postroom.operate.health.queue_groups import QueueGroup, group_queues
from postroom.operate.health.queue_state import ThresholdLookup, declared_thresholds, judge_queue
from postroom.operate.health.queue_summary import QueueSummary, combine_summaries, summarize_queues
from postroom.operate.queue_names import describe_overdue, queues_named

from .app_and_broker import broker_for
from .errors import UsageError
from .output import table

WATCH_INTERVAL = 2.0  # seconds
CLEAR_TERMINAL = "\x1b[H\x1b[J"
HEADINGS = (
    "QUEUE",
    "READY",
    "RUNNING",
    "RUNNING FOR",
    "WORKERS",
    "RETRYING",
    "SCHEDULED",
    "DEAD",
    "OLDEST",
    "RATE",
    "TO CLEAR",
    "",
)

REMARKS = {
    CheckState.PAUSED: "PAUSED",
    CheckState.FAILING: "EVERY JOB FAILS",
    CheckState.NEEDS_NEWER_CODE: "JOBS WAIT FOR NEWER CODE",
    CheckState.STUCK: "NO PROGRESS",
    CheckState.LONG_RUNNING: "",
}


def add_arguments(parser: Any) -> None:
    parser.add_argument("names", metavar="Q", nargs="*", help="only these queues or groups")
    parser.add_argument("--json", action="store_true", help="print one JSON object; times are in seconds")
    parser.add_argument("--watch", action="store_true", help="refresh every 2 seconds, until Ctrl-C")
    parser.add_argument("--sort", choices=COST_LABELS, help="show the queues' costs, and put the highest first")
    parser.add_argument("--period", choices=PERIODS, help="the period of the costs for --sort (default: hour)")


def run(args: Any) -> int:
    """Prints the state of the queues, and returns exit status 1 if the broker did not answer for some queue. With
    ``--watch``, repeats that until Ctrl-C."""
    if args.period and not args.sort:
        raise UsageError("--period applies to the costs of queues: add --sort time, --sort cpu or --sort memory")
    broker = broker_for(args)
    cost_reader = CostReader(broker, PERIODS[args.period or "hour"])
    while args.watch:
        try:
            _print_queues(broker, cost_reader, args)
        except BrokerError as error:
            _clear_terminal()
            print(first_line(str(error)), flush=True)
        time.sleep(WATCH_INTERVAL)
    return _print_queues(broker, cost_reader, args)


def _clear_terminal() -> None:
    if sys.stdout.isatty():
        print(CLEAR_TERMINAL, end="")


def _print_queues(broker: Broker, cost_reader: CostReader, args: Any) -> int:
    """Prints the state of the queues once, and returns the exit status."""
    outboxes = read_outboxes()
    listing = list_queues(broker, queues_named(args.names), outboxes, flows=True, helpers=not args.json)
    overdue_counts = {} if listing.delayed is None else broker.without_queue()
    period = cost_reader.period
    costs = _read_costs(cost_reader, listing) if args.sort else {}
    if args.watch:
        _clear_terminal()
    if args.json:
        queues = [_build_json_fields(state) for state in listing.queues]
        answer: dict[str, Any] = {"queues": queues, "delayed": listing.delayed, "without_queue": overdue_counts}
        if args.sort:
            answer["cost_since"] = period.get_start()
            queues.sort(key=lambda fields: costs[fields["queue"]].get_rank(args.sort))
            for fields in queues:
                fields["cost"] = _build_cost_fields(costs[fields["queue"]])
        show(json_line(answer))
    elif listing.queues:
        _print_table(broker, listing, costs, args.sort, with_outbox=bool(outboxes))
        if args.sort:
            since = format_time(period.get_start(), zone=True)
            show(f"The costs cover the last {period.label}, since {since}. Workers report them once a minute.")
        for queue, count in overdue_counts.items():
            show(f"{safe(queue)}: {describe_overdue(count)}")
    else:
        show("There are no queues. The application declares none, and the broker has none.")
    for error in (listing.report_error, *(outbox.error for outbox in outboxes)):
        if error:
            show(f"postroom: {first_line(error)}", file=sys.stderr)
    sys.stdout.flush()
    return 1 if any(state.error for state in listing.queues) else 0


def _read_costs(reader: CostReader, listing: QueueListing) -> dict[str, QueueCost]:
    if all(state.error for state in listing.queues):  # Only the outboxes have answered.
        return {state.queue: UNKNOWN_COST for state in listing.queues}
    totals = reader.read()
    return {state.queue: totals[state.queue] for state in listing.queues}


def _build_cost_fields(cost: QueueCost) -> dict[str, Any]:
    return {
        name: {"least": None if amount.is_unknown else amount.least, "most": None if amount.has_gaps else amount.most}
        for name, amount in structs.asdict(cost).items()
    }


def _build_json_fields(state: ListedQueue) -> dict[str, Any]:
    """Returns the fields of the public ``QueueFigures``, or only those of the outbox if the broker has none."""
    figures = figures_of_listed_queue(state)
    if state.figures is not None:
        return structs.asdict(figures)
    return {
        "queue": state.queue,
        "error": state.error,
        "outbox": figures.outbox,
        "outbox_oldest": figures.outbox_oldest,
    }


def _print_table(
    broker: Broker, listing: QueueListing, costs: dict[str, QueueCost], sort: str | None, *, with_outbox: bool
) -> None:
    def sum_costs(group: QueueGroup) -> QueueCost:
        return sum((costs[queue] for queue in group.queues), start=QueueCost())

    groups = list(group_queues(listing.queues).values())
    if sort:
        groups.sort(key=lambda group: sum_costs(group).get_rank(sort))
    summaries = summarize_queues(listing.queues, DelayedCounter(broker).count(listing.queues))
    get_thresholds = declared_thresholds()
    rows = [_format_row(group, summaries, get_thresholds) for group in groups]
    headings = list(HEADINGS)
    if with_outbox:
        headings.insert(1, "OUTBOX")
        for row, group in zip(rows, groups, strict=True):
            row.insert(1, _format_outbox(group))
    if sort:
        headings[1:1] = [label.upper() for label in COST_LABELS.values()]
        for row, group in zip(rows, groups, strict=True):
            row[1:1] = sum_costs(group).format()
    show(table(headings, rows, right=range(1, len(headings) - 1)))
    if listing.delayed_together is not None:
        show(f"retrying and scheduled jobs of all queues together: {format_count(listing.delayed)}")


def _format_row(group: QueueGroup, summaries: dict[str, QueueSummary], get_thresholds: ThresholdLookup) -> list[str]:
    parts = [part for part in group.parts if part.figures is not None]
    if not parts or any(part.error for part in group.parts):
        unknown_numbers = [UNKNOWN] * len(HEADINGS[1:-1])
        return [safe(group.name), *unknown_numbers, _explain_missing_figures(group)]
    summary = combine_summaries([summaries[part.queue] for part in parts])
    problems = {part.queue: _describe_problem(part, get_thresholds(part.queue)) for part in parts}
    own_problem = problems.pop(group.name, "")
    remarks = _list_remarks(summary, own_problem)
    for helper_queue, problem in problems.items():
        remarks += _list_helper_remarks(summaries[helper_queue], "" if problem == own_problem else problem)
    retrying = format_count(summary.retrying)
    scheduled = format_count(summary.scheduled)
    if summary.is_sample:
        retrying = f"≥{retrying}"
        scheduled = UNKNOWN if summary.scheduled is None else f"≤{scheduled}"
    return [
        safe(group.name),
        format_count(summary.ready),
        format_count(summary.running),
        format_duration(summary.longest_run_time),
        format_count(summary.workers),
        retrying,
        scheduled,
        format_count(summary.dead),
        format_duration(summary.oldest_age),
        format_rate(summary.rate),
        format_duration(summary.time_to_clear),
        ", ".join(remarks),
    ]


def _explain_missing_figures(group: QueueGroup) -> str:
    for part in group.parts:
        if part.error:
            return first_line(part.error)
    return "a stream" if is_stream(group.name) else "not created yet"


def _describe_problem(state: ListedQueue, thresholds: CheckThresholds) -> str:
    """Names the queue's worst problem that no column shows, or returns an empty string."""
    for problem in judge_queue(state, thresholds):
        if problem.state is CheckState.LONG_RUNNING and state.running:
            return f"{safe(state.running.event)} RUNS TOO LONG"
        if problem.state is CheckState.FAILING and find_failing_key(state.failures):
            return "ONE KEY FAILS"
        if problem.state in REMARKS:
            return REMARKS[problem.state]
    if endless_retries([report.failures for report in state.reports]):
        return "ONLY RETRIES"
    return ""


def _list_remarks(summary: QueueSummary, problem: str) -> list[str]:
    remarks = []
    if summary.held_for:
        remarks.append(f"HELD BY A RETRY FOR {format_duration(summary.held_for)}")
    if problem:
        remarks.append(problem)
    elif summary.postponed:
        remarks.append(f"{format_count(summary.postponed)} POSTPONED")
    if summary.prefetched:
        remarks.append(f"{format_count(summary.prefetched)} PREFETCHED")
    if summary.waiting_flows:
        remarks.append(pluralize(summary.waiting_flows, "waiting flow").upper())
    return remarks


def _list_helper_remarks(summary: QueueSummary, problem: str) -> list[str]:
    """Says what waits or is dead in a flow's helper queue, and names the queue for commands such as ``dead list``."""
    counts = {
        "READY": summary.ready,
        "RETRYING": summary.retrying,
        "SCHEDULED": summary.scheduled,
        "DEAD": summary.dead,
    }
    contents = " AND ".join(f"{format_count(count)} {state}" for state, count in counts.items() if count)
    return [f"{text} IN {safe(summary.queue)}" for text in (problem, contents) if text]


def _format_outbox(group: QueueGroup) -> str:
    backlogs = [part.outbox for part in group.parts if part.outbox is not None]
    depth = sum(backlog.depth for backlog in backlogs)
    if not depth:
        return "0" if len(backlogs) == len(group.parts) else UNKNOWN
    age = max(backlog.age for backlog in backlogs if backlog.depth)
    return f"{format_count(depth)} ({format_duration(age)})"
