"""``postroom schedule``: when the periodic events are due."""

from datetime import UTC, datetime

import msgspec

from postroom.base.schedules.schedule_times import Tick
from postroom.brokers.base import Broker
from postroom.brokers.typed_stream import Stream
from postroom.core.consumer.schedule_publisher import Kind, Record, stream_of
from postroom.core.publish.messages import PublishOptions
from postroom.core.publish.publish import publish_json
from postroom.core.queues import registry
from postroom.core.runtime.extension import Extension, PlannedSchedule
from postroom.core.runtime.runtime import current
from postroom.errors import PostroomError, did_you_mean


def list_schedules(broker: Broker) -> list[PlannedSchedule]:
    """Returns the schedules in the code and those of extensions, each with its latest and its next time. Raises
    BrokerError, and PostroomError if the database cannot be read."""
    now = datetime.now(UTC)
    plans = []
    for name, assignment in registry.assignments().items():
        if assignment.schedule is not None:
            record = Stream(broker, stream_of(name), Record).latest()
            latest = None if record is None or record.kind is Kind.BEGIN else record.due
            plans.append(PlannedSchedule(name, str(assignment.schedule), latest, assignment.schedule.after(now)))
    return plans + [plan for each in current().extensions.select(Extension.schedules) for plan in each.schedules()]


def run_schedule_now(name: str, stored_only: bool = False) -> str:
    """Publishes an extra event of a schedule now, and returns its id. ``name`` is that of a queue with a schedule, or
    else of a schedule in the database; ``stored_only`` allows only the latter. Raises PostroomError if there is
    none."""
    periodic = [queue for queue, assignment in registry.assignments().items() if assignment.schedule is not None]
    if name in periodic and not stored_only:
        return publish_json(registry.find_route(name), msgspec.to_builtins(Tick(datetime.now(UTC))), PublishOptions())
    stores = current().extensions.select(Extension.schedules)
    stored = {plan.name: store for store in stores for plan in store.schedules() if plan.name is not None}
    if name in stored:
        return stored[name].publish_schedule(name)
    raise PostroomError(f"there is no schedule {name!r}{did_you_mean(name, [*periodic, *stored])}")
