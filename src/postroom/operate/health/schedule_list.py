"""Lists and searches the schedules, and runs one on request."""

from datetime import UTC, datetime, timedelta
from typing import Final

import msgspec

from postroom.base.schedules.schedule_times import Tick
from postroom.base.wire.reserved_names import BEAT_PREFIX
from postroom.brokers.base import Broker
from postroom.brokers.typed_stream import TypedStream
from postroom.core.consumer.schedules.schedule_publisher import (
    ScheduleRecord,
    ScheduleRecordKind,
    schedule_stream_name,
)
from postroom.core.publish.messages import content_of_json
from postroom.core.queues import registry
from postroom.core.runtime.extension import Extension, PlannedSchedule
from postroom.core.runtime.runtime import current
from postroom.errors import PostroomError, did_you_mean
from postroom.operate.events.on_behalf import publish_without_tenant

MAX_SUGGESTED: Final = 1000
"""Among how many schedules of a store a misspelt name is looked for."""
OVERDUE_AFTER: Final = timedelta(minutes=1)


def list_schedules(broker: Broker) -> list[PlannedSchedule]:
    """Returns the schedules in the code and those of extensions, each with its latest and its next time. Raises
    BrokerError, and PostroomError if the database cannot be read."""
    stores = current().extensions.select(Extension.schedules)
    plans = list_declared_schedules(broker)
    for store in stores:
        plans += store.schedules()
    return plans


def search_schedules(broker: Broker, text: str, limit: int) -> tuple[list[PlannedSchedule], int]:
    """Returns the first schedules whose names contain ``text``, and how many there are in all. Broken ones come
    first, and the others by their next run. Raises as ``list_schedules``."""
    plans = [plan for plan in list_declared_schedules(broker) if text.casefold() in schedule_name(plan).casefold()]
    total = len(plans)
    for store in current().extensions.select(Extension.schedules):
        matches, count = store.search_schedules(text, limit)
        plans += matches
        total += count
    return sorted(plans, key=_sort_key)[:limit], total


def schedule_name(plan: PlannedSchedule) -> str:
    """Returns the name under which a schedule is shown. One that is declared in the code is named after its queue."""
    return plan.name or plan.queue.removeprefix(BEAT_PREFIX)


def is_overdue(plan: PlannedSchedule) -> bool:
    return plan.next is not None and datetime.now(UTC) - plan.next > OVERDUE_AFTER


def _sort_key(plan: PlannedSchedule) -> tuple[bool, float, str]:
    next_run = plan.next.timestamp() if plan.next else float("inf")
    return not plan.problem, next_run, schedule_name(plan)


def has_schedule(queue: str, name: str | None) -> bool:
    """Returns whether the queue has a stored schedule with this name or, for None, one in the code."""
    if name is None:
        assignment = registry.assignments().get(queue)
        return assignment is not None and assignment.schedule is not None
    plans = (store.find_schedule(name) for store in current().extensions.select(Extension.schedules))
    return any(plan is not None and plan.queue == queue for plan in plans)


def list_declared_schedules(broker: Broker) -> list[PlannedSchedule]:
    """Returns the schedules in the code. The next time of each is the earliest that is not published yet, so it is
    in the past while no consumer publishes it."""
    now = datetime.now(UTC)
    plans = []
    for name, assignment in registry.assignments().items():
        if assignment.schedule is not None:
            record = TypedStream(broker, schedule_stream_name(name), ScheduleRecord).latest()
            latest_run = None
            if record is not None and record.kind is not ScheduleRecordKind.BEGIN:
                latest_run = record.due
            covered_until = now
            if record is not None and record.schedule == str(assignment.schedule):  # or else it has not begun
                covered_until = record.due
            next_run = assignment.schedule.after(covered_until)
            plans.append(PlannedSchedule(name, str(assignment.schedule), latest_run, next_run))
    return plans


def run_schedule_now(name: str, stored_only: bool = False) -> str:
    """Publishes an extra event of a schedule now, and returns its id. ``name`` is that of a queue with a schedule, or
    else of a schedule in the database; ``stored_only`` allows only the latter. Raises PostroomError if there is
    none."""
    periodic_queues = [
        queue for queue, assignment in registry.assignments().items() if assignment.schedule is not None
    ]
    if name in periodic_queues and not stored_only:
        route = registry.find_route(name)
        return publish_without_tenant(route, content_of_json(route, msgspec.to_builtins(Tick(datetime.now(UTC)))))
    stores = current().extensions.select(Extension.schedules)
    for store in reversed(stores):
        if store.find_schedule(name) is not None:
            return store.publish_schedule(name)
    known_names = list(periodic_queues)
    for store in stores:
        plans, _ = store.search_schedules("", MAX_SUGGESTED)
        known_names += [plan.name for plan in plans if plan.name]
    raise PostroomError(f"there is no schedule {name!r}{did_you_mean(name, known_names)}")
