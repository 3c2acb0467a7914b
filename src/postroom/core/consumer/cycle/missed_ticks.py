"""Keeps the events of a schedule from piling up behind a pause, a hanging handler or a slow one.

A consumer that cannot start a tick publishes no further ones (``schedule_publisher``), and drops those that a later
time has replaced. When it has room again, the schedule's ``missed`` decides what it publishes, as after an outage.
"""

from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from typing import Final

from postroom.base.wire import headers as h
from postroom.base.wire.tick_ids import due_of
from postroom.core.consumer.queue_state import QueueState
from postroom.core.consumer.state.in_flight import InFlightEvent

from .settlement import Settlement

_HEADERS_OF_EARLIER_ATTEMPTS: Final = h.ALL_NAMES - {h.SCHEDULE}


class MissedTicks:
    """Drops the outdated ticks, which are the events that schedules publish, and tells when a queue has no room for a
    new one. ``load`` must return how many events of a queue the executors hold."""

    def __init__(self, queues: Mapping[str, QueueState], settlement: Settlement, load: Callable[[str], int]) -> None:
        self._queues = queues
        self._settlement = settlement
        self._load = load

    def drop_if_replaced(self, event: InFlightEvent, queue: QueueState) -> bool:
        """Drops an arriving event if it is a tick that a later time of its schedule has replaced. Returns whether it
        did."""
        is_replaced = self._is_replaced(event, queue)
        if is_replaced:
            self._settlement.drop_missed_tick(event)
        return is_replaced

    def is_blocked(self, name: str) -> bool:
        """Drops the queue's waiting ticks that are replaced, and returns whether a new tick would have to wait."""
        queue = self._queues.get(name)
        if queue is None or not queue.skips_ticks:
            return False
        replaced_ticks = [event for event in queue.waiting if self._is_replaced(event, queue)]
        for event in replaced_ticks:
            queue.remove(event)
            self._settlement.drop_missed_tick(event)
        return (
            queue.subscription.paused
            or not queue.is_subscribed
            or bool(queue.waiting)
            or self._load(name) >= queue.capacity.slots
        )

    def _is_replaced(self, event: InFlightEvent, queue: QueueState) -> bool:
        """Returns whether the event is an unstarted tick that a later time of its schedule has replaced. A
        redelivery, a retry or a requeued dead letter never is. Nor is a tick of a queue with companions, where its
        work may have begun without leaving a header."""
        message = event.delivery.message
        schedule = queue.declaration.schedule
        if schedule is None or not queue.skips_ticks or queue.declaration.companions or event.delivery.returns:
            return False
        if not _HEADERS_OF_EARLIER_ATTEMPTS.isdisjoint(message.headers):
            return False
        due_at = due_of(queue.name, message.id)
        if due_at is None:
            return False
        now = datetime.fromtimestamp(self._settlement.moment().now, UTC)
        return schedule.has_replaced(due_at, now)
