"""Shows the jobs that are running on all hosts, with their run time and progress.

Each worker reports up to 100 jobs for each queue. The longest-running job comes first. Each is shown with its timeout
and executor, and after a minute the longest-running ones also show their stack. A worker that is shutting down is
marked ``stopping``. On RabbitMQ the command waits 2 seconds for answers.
"""

import sys
from typing import Any

from msgspec import structs

from postroom.base.formatting import UNKNOWN, first_line, format_duration, format_progress, pluralize, with_name
from postroom.base.policy.report import ConsumerReport, main_occupant
from postroom.base.text.printable import json_line, safe, safe_lines, show
from postroom.operate.health.listing import REPORT_TIMEOUT, list_queues

from .app_and_broker import broker_for
from .output import TENANT, table
from .verbs import typed


def add_arguments(parser: Any) -> None:
    parser.add_argument("names", metavar="Q", nargs="*", help="only these queues")
    parser.add_argument("--json", action="store_true", help="print one JSON object per job; times are in seconds")


def run(args: Any) -> None:
    listing = list_queues(broker_for(args), args.names, [], everyone=True)
    reports = [report for state in listing.queues for report in state.reports]
    running = [(job, report) for report in reports for job in report.running]
    running.sort(key=lambda pair: -pair[0].seconds)
    silent_queues = [
        state.queue for state in listing.queues if state.figures and state.figures.consumers > len(state.reports)
    ]
    if listing.report_error:
        show(typed(first_line(listing.report_error)), file=sys.stderr)
    elif silent_queues:
        message = (
            f"not every worker of {', '.join(map(safe, silent_queues))} has answered within {REPORT_TIMEOUT:g} s"
        )
        show(typed(f"{message}: try again, or see postroom check worker"), file=sys.stderr)
    if args.json:
        for job, report in running:
            fields = {"consumer": report.consumer, "queue": report.queue, **structs.asdict(job)}
            show(json_line(fields | {"stopping": report.stopping}))
        return
    rows = [
        [
            safe(report.queue),
            with_name(job.event, job.name),
            job.tenant,
            format_duration(job.seconds),
            format_duration(job.limit),
            str(job.executor),
            safe(report.consumer) + (": stopping" if report.stopping else ""),
            format_progress(job.progress),
        ]
        for job, report in running
    ]
    for consumer in sorted({report.consumer for report in reports}):
        if activity := _other_activity([report for report in reports if report.consumer == consumer]):
            rows.append([UNKNOWN, UNKNOWN, "", UNKNOWN, UNKNOWN, UNKNOWN, f"{safe(consumer)}: {activity}", UNKNOWN])
    if rows:
        heads = ("QUEUE", "JOB", TENANT, "RUNNING FOR", "TIME LIMIT", "PID", "WORKER", "PROGRESS")
        show(table(heads, rows, right=(3, 4, 5)))
        for job, _ in running:
            if job.stack:
                show(f"\nThe job {safe(job.event)} is here:")
                show(safe_lines(job.stack.rstrip()))
    elif not silent_queues:
        show(typed("no worker runs: postroom worker starts one"))


def _other_activity(reports: list[ConsumerReport]) -> str:
    """Returns what a consumer does apart from running the events in its reports, or an empty string."""
    if orphans := sum(report.orphans for report in reports):
        return f"holds {pluralize(orphans, 'task')} that a disconnected worker may still be running"
    if any(report.running for report in reports):
        return ""
    occupant = next(filter(None, (main_occupant([report]) for report in reports)), None)
    return f"busy with {pluralize(occupant.events, 'job')} of {safe(occupant.queue)}" if occupant else "idle"
