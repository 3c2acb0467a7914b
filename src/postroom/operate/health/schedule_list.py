"""``postroom schedule``: when the periodic events are due."""

from datetime import UTC, datetime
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
from postroom.core.publish.messages import PublishOptions
from postroom.core.publish.publish import publish_json
from postroom.core.queues import registry
from postroom.core.runtime.extension import Extension, PlannedSchedule
from postroom.core.runtime.runtime import current
from postroom.errors import PostroomError, did_you_mean

MAX_SUGGESTED: Final = 1000
"""Among how many schedules of a store a misspelt name is looked for."""


def list_schedules(broker: Broker) -> list[PlannedSchedule]:
    """Returns the schedules in the code and those of extensions, each with its latest and its next time. Raises
    BrokerError, and PostroomError if the database cannot be read."""
    stores = current().extensions.select(Extension.schedules)
    return _in_code(broker) + [plan for store in stores for plan in store.schedules()]


def search_schedules(broker: Broker, text: str, limit: int) -> tuple[list[PlannedSchedule], int]:
    """Returns the first schedules whose names contain ``text``, and how many there are in all. Broken ones come
    first, and the others by their next run. Raises as ``list_schedules``."""
    plans = [plan for plan in _in_code(broker) if text.casefold() in schedule_name(plan).casefold()]
    total = len(plans)
    for store in current().extensions.select(Extension.schedules):
        found, count = store.search_schedules(text, limit)
        plans += found
        total += count
    return sorted(plans, key=_urgency)[:limit], total


def schedule_name(plan: PlannedSchedule) -> str:
    return plan.name or plan.queue.removeprefix(BEAT_PREFIX)


def _urgency(plan: PlannedSchedule) -> tuple[bool, float, str]:
    following = plan.next.timestamp() if plan.next else float("inf")
    return not plan.problem, following, schedule_name(plan)


def has_schedule(queue: str, name: str | None) -> bool:
    """Returns whether the queue has a stored schedule with this name or, for None, one in the code."""
    if name is None:
        assignment = registry.assignments().get(queue)
        return assignment is not None and assignment.schedule is not None
    plans = (store.find_schedule(name) for store in current().extensions.select(Extension.schedules))
    return any(plan is not None and plan.queue == queue for plan in plans)


def _in_code(broker: Broker) -> list[PlannedSchedule]:
    now = datetime.now(UTC)
    plans = []
    for name, assignment in registry.assignments().items():
        if assignment.schedule is not None:
            record = TypedStream(broker, schedule_stream_name(name), ScheduleRecord).latest()
            latest = None if record is None or record.kind is ScheduleRecordKind.BEGIN else record.due
            plans.append(PlannedSchedule(name, str(assignment.schedule), latest, assignment.schedule.after(now)))
    return plans


def run_schedule_now(name: str, stored_only: bool = False) -> str:
    """Publishes an extra event of a schedule now, and returns its id. ``name`` is that of a queue with a schedule, or
    else of a schedule in the database; ``stored_only`` allows only the latter. Raises PostroomError if there is
    none."""
    periodic = [queue for queue, assignment in registry.assignments().items() if assignment.schedule is not None]
    if name in periodic and not stored_only:
        return publish_json(registry.find_route(name), msgspec.to_builtins(Tick(datetime.now(UTC))), PublishOptions())
    stores = current().extensions.select(Extension.schedules)
    for store in reversed(stores):
        if store.find_schedule(name) is not None:
            return store.publish_schedule(name)
    stored = [plan.name for store in stores for plan in store.search_schedules("", MAX_SUGGESTED)[0] if plan.name]
    raise PostroomError(f"there is no schedule {name!r}{did_you_mean(name, [*periodic, *stored])}")
