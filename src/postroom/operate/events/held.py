"""Asks the consumers for the details of one event that they hold."""

from postroom.base.policy.report import HeldEventReport
from postroom.brokers.base import Broker
from postroom.brokers.interface.inspection import MissingQueue
from postroom.brokers.questions import DetailsQuestion


def ask_for_details(broker: Broker, queue: str, event_id: str) -> HeldEventReport | None:
    """Returns the answer of the consumer that holds an event, or None if none reports it. Raises BrokerError."""
    try:
        answers = broker.ask_until(DetailsQuestion(queue, event_id), HeldEventReport)
    except MissingQueue:
        return None
    return next((answer for answer in answers if isinstance(answer, HeldEventReport)), None)
