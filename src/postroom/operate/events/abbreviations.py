"""Finds the job that a user means by the beginning of its id.

Commands accept the beginning of an id. But users choose ids such as ``user-1``, which are whole although other ids
begin with them. And a text that stops before the end of an id's tenant never stands for that id.
"""

from collections.abc import Collection
from typing import Final

from postroom.base.wire.message import id_for_job, job_in_id, may_be_id, time_in_id
from postroom.base.wire.states import EventState
from postroom.base.wire.tenants import MARK, split_id
from postroom.brokers.base import Broker
from postroom.errors import PostroomError
lazy from postroom.extensions.locate import locate

MAX_SHOWN: Final = 10
"""How many whole ids an error lists."""

EventKey = tuple[str, str]
"""The queue and the id of an event."""


def resolve_id(broker: Broker, text: str, candidates: Collection[EventKey]) -> EventKey | None:
    """Returns the candidate whose id is this text, or else the one whose id it abbreviates. Returns None if there is
    none, or if the text is the whole id of an event that is no candidate.

    Raises PostroomError if several candidates fit, or if the text leaves out the tenant. Raises BrokerError."""
    exact_keys = {key for key in candidates if key[1] == text}
    if exact_keys:
        return _require_one(text, exact_keys)
    keys = {(queue, event_id) for queue, event_id in candidates if abbreviates(text, event_id)}
    if not keys:
        return None
    ids = _without_other_tenants(text, {event_id for _, event_id in keys})
    queue, event_id = _require_one(text, {key for key in keys if key[1] in ids})
    if _names_another_event(broker, queue, text, event_id):
        return None
    return queue, event_id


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


def _require_one(text: str, keys: Collection[EventKey]) -> EventKey:
    first, *others = sorted(keys)
    if not others:
        return first
    examples = " and ".join(f"{event_id!r} of {queue}" for queue, event_id in (first, others[0]))
    queues = {queue for queue, _ in keys}
    advice = "more of the id" if len(queues) == 1 else "the queue and more of the id"
    raise PostroomError(f"several jobs begin with {text!r}, {examples} among them: give {advice}")


def _without_other_tenants(text: str, ids: Collection[str]) -> list[str]:
    """Returns those of the ids that the text abbreviates for which it may stand, sorted. Raises PostroomError if that
    would choose a tenant, even if there is only one."""
    named_ids = sorted(event_id for event_id in ids if not _omits_tenant(text, event_id))
    lacks_only_job = any(event_id == id_for_job(job_in_id(event_id), text) for event_id in named_ids)
    if len(named_ids) == len(ids) or lacks_only_job:
        return named_ids
    shown = ", ".join(map(repr, sorted(ids)[:MAX_SHOWN])) + (" and others" if len(ids) > MAX_SHOWN else "")
    raise PostroomError(
        f"{text!r} does not say which tenant's job you mean. It is the beginning of {shown}: give a whole id"
    )


def _omits_tenant(text: str, event_id: str) -> bool:
    _, label = split_id(event_id)
    return bool(label) and len(text) < event_id.rindex(MARK + label) + len(MARK + label)


def _names_another_event(broker: Broker, queue: str, text: str, longer_id: str) -> bool:
    """Returns whether the text, which abbreviates ``longer_id``, is also the whole id of another event of the queue.
    That event may have ended. Raises BrokerError."""
    if time_in_id(longer_id) is not None or not may_be_id(queue, text):
        return False
    id_with_job = id_for_job(job_in_id(longer_id), text)
    return any(_is_known(broker, queue, event_id) for event_id in {text, id_with_job} - {longer_id})


def _is_known(broker: Broker, queue: str, event_id: str) -> bool:
    facts = locate(broker, queue, event_id)
    if facts.is_guess:
        return False
    return facts.outcome is not None or facts.state is not EventState.UNKNOWN
