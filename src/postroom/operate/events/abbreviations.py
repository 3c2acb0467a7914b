"""Decides whether a text stands for an id that begins with it.

Commands accept the beginning of an id. But users choose ids such as ``user-1``, which are whole although other ids
begin with them.
"""

from postroom.base.wire.message import id_for_job, job_in_id, may_be_id, time_in_id
from postroom.base.wire.states import EventState
from postroom.brokers.base import Broker


def abbreviates(text: str, event_id: str) -> bool:
    """Returns whether the id begins with the text. The number at the end of a chosen id cannot be shortened, so
    ``user-1`` does not abbreviate ``user-12``."""
    if not event_id.startswith(text):
        return False
    if time_in_id(event_id) is not None:
        return True
    # The remainder begins with the text's last character, and omits the "@job" of an id on a shared queue.
    remainder, _, _ = event_id[len(text) - 1 :].partition("@")
    splits_final_number = len(remainder) > 1 and remainder.isdigit()
    return not splits_final_number


def names_another_event(broker: Broker, queue: str, text: str, longer_id: str) -> bool:
    """Returns whether the text, which abbreviates ``longer_id``, is also the whole id of another event of the queue.
    That event may have ended. Raises BrokerError."""
    if time_in_id(longer_id) is not None or not may_be_id(queue, text):
        return False
    id_with_job = id_for_job(job_in_id(longer_id), text)
    return any(_is_known(broker, queue, event_id) for event_id in {text, id_with_job} - {longer_id})


def _is_known(broker: Broker, queue: str, event_id: str) -> bool:
    from postroom.extensions.locate import locate  # It would slow down the start of `postroom queues`.

    facts = locate(broker, queue, event_id)
    if facts.is_guess:
        return False
    return facts.outcome is not None or facts.state is not EventState.UNKNOWN
