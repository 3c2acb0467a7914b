"""Lists the application's schedules, with the times of their latest and next jobs.

``schedule run NAME`` enqueues an extra job now. NAME is the queue or, for a schedule in the database, its name.

In the JSON output, ``event`` is the id of a stored schedule's latest job.
"""

from typing import Any

from postroom.base.formatting import first_line, format_time
from postroom.base.text.printable import json_line, safe, show
from postroom.base.wire.reserved_names import ALL_QUEUES
from postroom.core.runtime.extension import PlannedSchedule
from postroom.operate.health.schedule_list import is_overdue, list_schedules, run_schedule_now, search_schedules

from .app_and_broker import broker_for
from .audit_entries import add_reason, record
from .errors import UsageError
from .keys import show_pause
from .output import table

MAX_CANDIDATES = 200  # schedules whose names contain that of the one that was run


def add_arguments(parser: Any) -> None:
    parser.add_argument(
        "action", choices=("list", "run"), nargs="?", default="list", help="what to do; by default list"
    )
    parser.add_argument("name", metavar="NAME", nargs="?", help="the schedule (run)")
    parser.add_argument("--json", action="store_true", help="print one JSON object per schedule (list)")
    add_reason(parser)


def run(args: Any) -> None:
    broker = broker_for(args)
    if args.action == "run":
        if args.name is None:
            raise UsageError("which schedule? postroom schedule run NAME")
        event = run_schedule_now(args.name)
        record(broker, args, "run", "", f"run the schedule {args.name}, as {event}")
        show(event)
        plans, _ = search_schedules(broker, args.name, MAX_CANDIDATES)
        for queue in {plan.queue for plan in plans if (plan.name or plan.queue) == args.name}:
            show_pause(broker, queue)
        return
    if args.name is not None:
        raise UsageError("schedule list takes no name")
    schedules = list_schedules(broker)
    if args.json:
        for schedule in schedules:
            show(json_line(schedule))
        return
    paused = set(filter(broker.is_paused, {ALL_QUEUES, *(schedule.queue for schedule in schedules)}))
    rows = [
        [
            schedule.queue,
            safe(schedule.schedule),
            format_time(schedule.latest.timestamp() if schedule.latest else None, zone=True),
            format_time(schedule.next.timestamp() if schedule.next else None, zone=True),
            safe(schedule.name or ""),
            _format_remark(schedule, paused),
        ]
        for schedule in schedules
    ]
    heads = ["queue", "schedule", "latest", "next", "name", ""]
    if not any(schedule.name for schedule in schedules):
        name_column = heads.index("name")
        for row in (heads, *rows):
            del row[name_column]
    show(table(heads, rows) or "no queue has a schedule: give @job or @assign_queue the argument every=")


def _format_remark(schedule: PlannedSchedule, paused_queues: set[str]) -> str:
    if schedule.problem:
        return first_line(schedule.problem)
    if schedule.next is None:
        return "PAUSED"
    if ALL_QUEUES in paused_queues:
        return "ALL QUEUES PAUSED"
    if schedule.queue in paused_queues:
        return "QUEUE PAUSED"
    return "OVERDUE" if is_overdue(schedule) else ""
