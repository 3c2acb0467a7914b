"""Looks up the latest attempt of a schedule's job in the history."""

from postroom.brokers.base import Broker
from postroom.core.history.attempt import RecordedAttempt
from postroom.core.history.store import store_of
from postroom.core.runtime.extension import PlannedSchedule


def latest_attempt_of_schedule(broker: Broker, plan: PlannedSchedule, only_publishes: bool) -> RecordedAttempt | None:
    """Returns a schedule's latest attempt in the history, or None. If its handler ``only_publishes`` another event
    and has succeeded, returns the attempt of that event instead, or None before it has run."""
    store = store_of(broker)
    if plan.name is not None:
        if not plan.event:
            return None
        attempts = store.find(id=plan.event, queues=[plan.queue], limit=1)
    else:
        # The latest event may not have run yet, so this reaches back one period further.
        since = 0.0
        if plan.latest and plan.next:
            period = plan.next.timestamp() - plan.latest.timestamp()
            since = plan.latest.timestamp() - period
        attempts = store.find(queues=[plan.queue], since=since, limit=1)
        if attempts and attempts[0].is_about_letter:  # The dead letter may be that of a much earlier run.
            attempts = [each for each in store.find(queues=[plan.queue], since=since) if not each.is_about_letter]
    if attempts and only_publishes and attempts[0].outcome == "consumed":
        attempts = store.find(parent=attempts[0].id, limit=1)
    return attempts[0] if attempts else None
