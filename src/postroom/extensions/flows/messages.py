"""The payloads of a flow's two companion queues: ``NAME.steps`` and ``NAME.signals``.

The queue of signals is ordered by the flow's id, and runs none of the application's code. So a notification is never
held up by a slow step, and is stored before any timeout that was published after it.
"""

from typing import Any, Final

import msgspec
from msgspec import UNSET, Struct, UnsetType

from postroom.base.policy.retry import Backoff
from postroom.base.policy.retry_rule import RetryRule
from postroom.base.system import time_of_day
from postroom.base.wire import headers as h
from postroom.base.wire.message import Headers, Message, bounded_key, new_id

TIMER_PREFIX: Final = "timer-"
"""Begins the id of every ``Timer``."""


class ParallelCall(Struct, tag="call"):
    """A parallel step. With ``once``, the function runs in a transaction that stores its result. ``shape`` restores
    the types of arguments that have no annotation. The other fields are those of ``Run.options``."""

    function: str
    args: list[Any]
    kwargs: dict[str, Any]
    once: bool = False
    shape: Any = UNSET
    max_attempts: int | UnsetType = UNSET
    timeout: float | UnsetType = UNSET
    backoff: Backoff | UnsetType = UNSET
    retry_for: float | UnsetType = UNSET

    @property
    def retries(self) -> RetryRule:
        backoff = None if self.backoff is UNSET else self.backoff
        return RetryRule(self.max_attempts or None, backoff, retry_for=self.retry_for or None)


class JobCall(Struct, omit_defaults=True):
    """The header ``STEP_OPTIONS`` of a job that a flow calls. ``once`` asks for a transaction even if the job has
    none, and ``using`` is the flow's database for that."""

    once: bool = False
    using: str | None = None
    max_attempts: int | None = None
    backoff: Backoff | None = None
    retry_for: float | None = None

    @property
    def retries(self) -> RetryRule:
        return RetryRule(self.max_attempts, self.backoff, retry_for=self.retry_for)


class FlowNotification(Struct, tag="notification"):
    """The payload of ``notify_flow``. Without an ``event_id``, it is deduplicated by the id of its event.
    ``note`` is that of ``notification_values``."""

    flow: str
    name: str
    value: Any
    event_id: str = ""
    note: str = ""


class FlowCancellation(Struct, tag="cancellation", omit_defaults=True):
    """Cancels a flow. ``running`` is the argument of ``cancel_event``. ``child``: the flow's parent was cancelled.
    ``repeat``: the signal is sent once more later, in case the broker's own cancellation has deleted the wake-up."""

    flow: str
    running: bool = False
    child: bool = False
    repeat: bool = False


class Timer(Struct, tag="timer"):
    """Becomes due at the deadline of the wait with this ``lease``. A delayed event has no place in an order, so its
    handler publishes the ``Timeout``."""

    flow: str
    lease: str


class Timeout(Struct, tag="timeout"):
    """Ends the wait with this ``lease``, unless it has been notified."""

    flow: str
    lease: str


Signal = FlowNotification | FlowCancellation | Timer | Timeout


def message_for(signal: Signal, event_id: str | None = None, ordered: bool = True) -> Message:
    """Returns the event for a signal. It is built by hand, because this process may not have declared the queue. The
    header ``RUNNER`` keeps consumers from taking two signals with one id for deliveries of the same event."""
    headers: Headers = {h.RUNNER: new_id()}
    if ordered:
        headers[h.KEY] = bounded_key(signal.flow)
    return Message(event_id or new_id(), msgspec.json.encode(signal), headers, time_of_day.distinct_now())
