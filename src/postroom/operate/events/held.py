"""Asks the consumers for the details of one event that they hold."""

from msgspec import structs

from postroom.base.policy.report import HeldEventReport
from postroom.brokers.base import Broker
from postroom.brokers.interface.inspection import MissingQueue
from postroom.brokers.questions import ANSWER_TIMEOUT, DetailsQuestion


def ask_for_details(broker: Broker, queue: str, event_id: str) -> HeldEventReport | None:
    """Returns the answer of the consumer that holds an event, or None if none reports it. Raises BrokerError."""
    try:
        answers = broker.ask_until(DetailsQuestion(queue, event_id), HeldEventReport)
    except MissingQueue:
        return None
    for answer in answers:
        if isinstance(answer, HeldEventReport):
            return answer
    if False in answers:
        return _ask_older_consumers(broker, queue, event_id, consumer_count=len(answers))
    return None


def _ask_older_consumers(broker: Broker, queue: str, event_id: str, consumer_count: int) -> HeldEventReport | None:
    """Takes the details from the report on the whole queue, for release 0.8 and earlier. That has no log."""
    status = broker.look_in_hand(queue, event_id)
    if status is None or not status.running:
        return status
    for report in broker.reports({queue: consumer_count}, ANSWER_TIMEOUT):
        for execution in report.running:
            if execution.event == event_id:
                payload = report.payloads.get(event_id, "")
                return structs.replace(
                    status, consumer=report.consumer, name=execution.name, payload=payload, execution=execution
                )
    return status
