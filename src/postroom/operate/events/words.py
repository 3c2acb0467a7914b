"""Says in which state an event is and why it waits, for the dashboard and the commands."""

from typing import TYPE_CHECKING

from postroom.base.formatting import format_duration
from postroom.base.policy.report import Closure
from postroom.base.state_words import phase_for_state
from postroom.base.wire.flow_queues import QueueRole
from postroom.base.wire.retries import delayed_phase
from postroom.base.wire.states import EventState, Phase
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


def hit_phase(hit: SearchHit) -> Phase:
    """Returns the phase that is displayed for a hit, and by which filters select it."""
    if hit.is_cancelled:
        return Phase.CANCELLED
    if hit.state == EventState.DELAYED:
        phase = delayed_phase(hit.headers, hit.body or b"")
        if hit.timer_of and phase is not Phase.RETRYING:
            return Phase.WAITING
        return phase
    phase = phase_for_state(hit.detail or hit.state)
    if phase in (Phase.SUCCEEDED, Phase.FAILED) and hit.ending:  # A flow may end by catching the failure of a step.
        return phase_for_state(hit.ending)
    if phase is Phase.SUCCEEDED and hit.step and role_of(hit.queue) is not QueueRole.STEPS:
        return Phase.SUSPENDED
    return phase
