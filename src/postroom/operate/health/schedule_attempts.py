"""Finds in the history how a schedule's latest event has fared."""

from postroom.brokers.base import Broker
from postroom.core.history.attempt import RecordedAttempt
from postroom.core.history.store import store_of
from postroom.core.runtime.extension import PlannedSchedule


def latest_attempt_of_schedule(broker: Broker, plan: PlannedSchedule, only_publishes: bool) -> RecordedAttempt | None:
    """Returns a schedule's latest attempt in the history, or None. If its handler ``only_publishes`` another event
    and has succeeded, returns the attempt of that event instead, or None before it has run."""
    store = store_of(broker)
    if plan.name is not None:
        found = store.find(id=plan.event, queues=[plan.queue], limit=1) if plan.event else []
    else:
        # The latest event may not have run yet, so this reaches back one period further.
        since = 2 * plan.latest.timestamp() - plan.next.timestamp() if plan.latest and plan.next else 0.0
        found = store.find(queues=[plan.queue], since=since, limit=1)
    if found and only_publishes and found[0].outcome == "consumed":
        found = store.find(parent=found[0].id, limit=1)
    return found[0] if found else None
