"""Says why jobs will not start, after an operator has made them due or has resumed their queues."""

from contextlib import suppress
from typing import Final

from postroom.base.formatting import format_duration, format_names
from postroom.base.wire.message import may_be_id
from postroom.base.wire.reserved_names import ALL_QUEUES
from postroom.base.wire.states import EventState
from postroom.brokers.base import Broker
from postroom.errors import BrokerError
from postroom.extensions.locate import EventFacts, find_closure
from postroom.operate.queue_names import existing_figures, known_queues

ANSWER_TIMEOUT: Final = 0.5
"""Seconds in which workers must say which queues they serve."""


def describe_pause_of(broker: Broker, queue: str) -> str:
    """Returns a sentence if the queue's jobs wait for a resume, and otherwise an empty string. That is also the
    answer if the broker fails, because the action that asks has succeeded."""
    with suppress(BrokerError):
        if broker.is_paused(ALL_QUEUES):
            return "All queues are paused, so no job starts until they are resumed."
        if broker.is_paused(queue):
            return f"The queue {queue} is paused, so its jobs wait until it is resumed."
    return ""


def describe_obstacle(broker: Broker, queue: str, event_id: str = "") -> str:
    """Returns ``describe_pause_of``, or else a sentence about a hold of the queue, or about the pause or hold of
    this job's key."""
    if pause := describe_pause_of(broker, queue):
        return pause
    if not may_be_id(queue, event_id):
        event_id = ""
    try:
        closure = find_closure(broker, queue, event_id, EventFacts(EventState.READY))
    except BrokerError:
        return ""
    if closure is None:
        return ""
    is_of_key = closure.kind in ("key_pause", "key_hold")
    subject = "The job's key" if is_of_key else f"The queue {queue}"
    if closure.seconds is None:
        return f"{subject} is paused, so its jobs wait until it is resumed."
    return f"{subject} is held, so its jobs wait for another {format_duration(closure.seconds)}."


def find_paused_queues(broker: Broker) -> list[str]:
    """Returns the queues that have a pause of their own. Raises BrokerError."""
    return [queue for queue in known_queues(broker) if broker.is_paused(queue)]


def describe_missing_workers(broker: Broker) -> str:
    """Returns a sentence if no worker runs at all, or none for a queue with ready jobs. Otherwise it returns an empty
    string. Raises BrokerError."""
    queues = known_queues(broker)
    figures_by_queue = existing_figures(broker, queues)
    served = {queue for queue, figures in figures_by_queue.items() if figures.consumers}
    if not broker.knows_consumers:  # RabbitMQ does not count the workers of a paused queue.
        reports = broker.reports(dict.fromkeys(queues, 0), ANSWER_TIMEOUT, everyone=True)
        served.update(report.queue for report in reports if not report.stopping)
    if queues and not served:
        return "No worker is running, so no job starts until you start one."
    unserved = [queue for queue, figures in figures_by_queue.items() if figures.ready and queue not in served]
    if unserved:
        return f"No worker is running for {format_names(unserved)}, so the jobs there wait until you start one."
    return ""
