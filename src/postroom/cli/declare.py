"""Creates the application's queues in the broker, if they do not exist.

If your application's RabbitMQ accounts may not create queues, run this with one that may.
"""

from collections.abc import Iterator
from typing import Any

from postroom.base.text.printable import show
from postroom.base.wire.reserved_names import records_starts
from postroom.base.wire.stream import CANCELLED, OWNERS, SUBMISSIONS
from postroom.brokers.base import Broker
from postroom.core.consumer.recording.metrics_records import METRICS
from postroom.core.consumer.recoveries.orphans import STREAM as ORPHANS
from postroom.core.consumer.schedules.schedule_publisher import schedule_stream_name
from postroom.core.history.store import UNRECORDED
from postroom.core.history.stream import STREAM as HISTORY
from postroom.core.queues import registry
from postroom.core.runtime.runtime import settings
from postroom.errors import PostroomError
from postroom.live import heartbeat
from postroom.live.send import EVENTS, REVOKED
from postroom.operate.events.audit import AUDIT_STREAM
from postroom.operate.health.problems.alerts import ALERTS_STREAM
from postroom.operate.queue_names import require_queue

from .app_and_broker import broker_for


def add_arguments(parser: Any) -> None:
    parser.add_argument("names", metavar="Q", nargs="*", help="only these queues")


def run(args: Any) -> None:
    broker = broker_for(args)
    for name in args.names:
        require_queue(broker, name)
    names = args.names or [queue.name for queue in registry.queues()]
    if not names:
        raise PostroomError("which queues? Name the application with --app MODULE (or POSTROOM_APP), or the queues")
    with_keys = {queue.name for queue in registry.queues() if queue.has_keys}
    for name in names:
        broker.declare(name, keys=name in with_keys)
        show(f"{name} is declared", flush=True)
    for stream in _streams(args.names, broker):
        broker.newest(stream)
        show(f"{stream} is declared", flush=True)


def _streams(queues: list[str], broker: Broker) -> Iterator[str]:
    """Yields the names of the streams that these queues need, or of all streams in use if no queue is given."""
    if not queues:
        yield from (METRICS, UNRECORDED, OWNERS)
        if settings().history is None and broker.history_tables() is None:
            yield HISTORY
        if settings().live_secret is not None:
            yield from (EVENTS, REVOKED, heartbeat.STREAM)
        if not broker.deletes_events:
            yield from (CANCELLED, AUDIT_STREAM, SUBMISSIONS)
        if settings().alerts is not None:
            yield ALERTS_STREAM
    if any(map(records_starts, queues or registry.assignments())):
        yield ORPHANS
    for name, assignment in registry.assignments().items():
        if assignment.schedule is not None and (not queues or name in queues):
            yield schedule_stream_name(name)
