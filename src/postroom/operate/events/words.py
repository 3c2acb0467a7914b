"""Says in which state an event is and why it waits, for the dashboard and the commands."""

from typing import TYPE_CHECKING

from postroom.base.formatting import format_duration
from postroom.base.policy.report import Closure
from postroom.base.text.state_words import word
from postroom.base.wire import headers as h
from postroom.base.wire.flow_queues import QueueRole
from postroom.base.wire.retries import is_retry
from postroom.base.wire.states import EventState
from postroom.core.queues.roles import role_of

if TYPE_CHECKING:
    from .hits import SearchHit


def describe_closure(closure: Closure | None) -> str:
    """Says for which pause or hold an event waits, or returns an empty string."""
    if closure is None:
        return ""
    subject = "its key" if closure.kind in ("key_pause", "key_hold") else "its queue"
    if closure.seconds is None:
        return f"{subject} is paused"
    return f"{subject} is held for another {format_duration(closure.seconds)}"


def hit_phase(hit: "SearchHit") -> str:
    """Returns the word for the state of an event that was found. For a delayed event, it says why the event waits."""
    if hit.is_cancelled:
        return "cancelled"
    if hit.state == EventState.DELAYED:
        if hit.attempt > 1 or is_retry(hit.headers, hit.body or b""):
            return "retrying"
        if hit.timer_of or h.is_continuation(hit.headers):
            return "sleeping"
    if hit.detail in ("consumed", "failed") and hit.ending:  # a flow may end by catching the failure of a step
        return word(hit.ending)
    if hit.detail == "consumed" and hit.step and role_of(hit.queue) is not QueueRole.STEPS:
        return "suspended"  # the flow has only begun to sleep or wait
    return word(hit.detail or hit.state)
