"""Shows a line for each queue: how many jobs wait, run or failed, and how fast they are done.

READY jobs wait for a worker. RUNNING FOR is the run time of the longest-running job. RETRYING jobs wait for their
next attempt, SCHEDULED ones for their time, and DEAD counts dead letters. OUTBOX counts the jobs in the outbox, if
there is one. RATE is in jobs finished per second, and TO CLEAR is the estimated drain time. A dash means unknown, and
a sign such as ``≥`` that only some of the jobs were read.

The last column names some problems (see ``postroom check``), and counts prefetched jobs and waiting flows.

The JSON object has ``queues``, the total ``delayed``, and ``without_queue``, which counts the jobs that came due
while their queue did not exist. Unknown values are null.
"""

import sys
import time
from typing import Any

from msgspec import structs

from postroom.base.formatting import UNKNOWN, first_line, format_count, format_duration, format_rate, pluralize
from postroom.base.policy.checks import CheckState, CheckThresholds
from postroom.base.policy.failures import endless_retries
from postroom.base.text.printable import json_line, safe, show
from postroom.base.wire.stream import is_stream
from postroom.brokers.base import Broker
from postroom.core.outbox.database import OutboxBacklog
from postroom.errors import BrokerError
from postroom.operate.events.outbox import read_outboxes
from postroom.operate.health.delayed import DelayedCounter, DelayedCounts
from postroom.operate.health.figures import figures_of_listed_queue
from postroom.operate.health.listing import ListedQueue, QueueListing, list_queues, running_count
from postroom.operate.health.queue_state import declared_thresholds, judge_queue
from postroom.operate.queue_names import describe_overdue, queues_named

from .app_and_broker import broker_for
from .output import table

WATCH_INTERVAL = 2.0  # seconds
CLEAR = "\x1b[H\x1b[J"  # clears a terminal
HEADS = (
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


def run(args: Any) -> int:
    """Prints the state of the queues, and returns exit status 1 if the broker did not answer for some queue. With
    ``--watch``, repeats that until Ctrl-C."""
    broker = broker_for(args)
    while args.watch:
        try:
            _show(broker, args)
        except BrokerError as error:
            print(f"{CLEAR if sys.stdout.isatty() else ''}{first_line(str(error))}", flush=True)
        time.sleep(WATCH_INTERVAL)
    return _show(broker, args)


def _show(broker: Broker, args: Any) -> int:
    outboxes = read_outboxes()
    listed = list_queues(broker, queues_named(args.names), outboxes, flows=True)
    without_queue = {} if listed.delayed is None else broker.without_queue()
    if args.watch and sys.stdout.isatty():
        print(CLEAR, end="")
    if args.json:
        queues = [_fields(state) for state in listed.queues]
        show(json_line({"queues": queues, "delayed": listed.delayed, "without_queue": without_queue}))
    else:
        _print(listed, DelayedCounter(broker).count(listed.queues), without_queue, bool(outboxes))
    for error in (listed.report_error, *(outbox.error for outbox in outboxes)):
        if error:
            show(f"postroom: {first_line(error)}", file=sys.stderr)
    sys.stdout.flush()
    return int(any(state.error for state in listed.queues))


def _fields(state: ListedQueue) -> dict[str, Any]:
    fields = structs.asdict(figures_of_listed_queue(state))
    if state.figures is not None:
        return fields
    return {
        "queue": state.queue,
        "error": state.error,
        **{name: fields[name] for name in ("outbox", "outbox_oldest")},
    }


def _print(
    listed: QueueListing, delayed: dict[str, DelayedCounts], without_queue: dict[str, int], with_outbox: bool
) -> None:
    if not listed.queues:
        show("no queues: none is declared and the broker has none")
        return
    bounds_of = declared_thresholds()
    rows = [_row(state, delayed.get(state.queue), bounds_of(state.queue)) for state in listed.queues]
    heads = list(HEADS)
    if with_outbox:
        heads.insert(1, "OUTBOX")
        for row, state in zip(rows, listed.queues, strict=True):
            row.insert(1, _waiting(state.outbox))
    show(table(heads, rows, right=range(1, len(heads) - 1)))
    if listed.delayed_together is not None:
        show(f"retrying and scheduled jobs of all queues together: {format_count(listed.delayed)}")
    for queue, number in without_queue.items():
        show(f"{safe(queue)}: {describe_overdue(number)}")


def _row(state: ListedQueue, delayed: DelayedCounts | None, bounds: CheckThresholds) -> list[str]:
    figures = state.figures
    if figures is None:
        why = state.error or ("a stream" if is_stream(state.queue) else "not created yet")
        return [safe(state.queue), *[UNKNOWN] * (len(HEADS) - 2), first_line(why)]
    return [
        safe(state.queue),
        format_count(figures.ready),
        format_count(running_count(state)),
        format_duration(state.running.seconds) if state.running else UNKNOWN,
        format_count(figures.consumers),
        *_retrying_and_scheduled(delayed),
        format_count(figures.dead),
        format_duration(figures.oldest),
        format_rate(figures.rate),
        format_duration(state.time_to_clear),
        _remark(state, bounds),
    ]


def _retrying_and_scheduled(delayed: DelayedCounts | None) -> tuple[str, str]:
    if delayed is None:
        return UNKNOWN, UNKNOWN
    if delayed.unread:
        return f"≥{format_count(delayed.retrying)}", f"≤{format_count(delayed.scheduled + delayed.unread)}"
    return format_count(delayed.retrying), format_count(delayed.scheduled)


def _remark(state: ListedQueue, bounds: CheckThresholds) -> str:
    """Returns the last column: a problem that no other column shows or else the postponed events, then the prefetched
    events and the waiting flows."""
    states = [problem.state for problem in judge_queue(state, bounds) if problem.state in REMARKS]
    remark = (REMARKS[states[0]] if states else "") or (
        f"{format_count(state.put_off)} POSTPONED" if state.put_off else ""
    )
    if not states and endless_retries([report.failures for report in state.reports]):
        remark = "ONLY RETRIES"
    if states[:1] == [CheckState.LONG_RUNNING] and state.running:
        remark = f"{safe(state.running.event)} RUNS TOO LONG"
    flows = pluralize(state.waiting_flows, "waiting flow").upper() if state.waiting_flows else ""
    prefetched = (state.figures_or_empty.in_hand or 0) - (running_count(state) or 0)
    held = f"{format_count(prefetched)} PREFETCHED" if prefetched > 0 and state.reports else ""
    hold = f"HELD BY A RETRY FOR {format_duration(state.held_for)}" if state.held_for else ""
    return ", ".join(filter(None, (hold, remark, held, flows)))


def _waiting(outbox: OutboxBacklog | None) -> str:
    if outbox is None:
        return UNKNOWN
    if not outbox.depth:
        return "0"
    return f"{format_count(outbox.depth)} ({format_duration(outbox.age)})"
