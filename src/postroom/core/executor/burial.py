"""Calls the extensions' ``on_ended`` for an event that its consumer has ended, in a process that runs no handlers."""

from collections.abc import Callable, Sequence
from contextvars import copy_context
from functools import partial
from typing import Final

from postroom.base.policy.verdict import UnrecordedEnding
from postroom.base.wire import headers as h
from postroom.base.wire.message import Headers, Message
from postroom.core.queues import registry
from postroom.core.runtime.ending import Cause, Ending, Interest
from postroom.core.runtime.event_context import call_on_ended
from postroom.core.runtime.extension import Extension
from postroom.core.runtime.extensions import entered
from postroom.core.runtime.runtime import broker, current
from postroom.core.runtime.tenant import state_tenant

from .lifespans import Lifespans

_CAUSES: Final[dict[object, Cause]] = {
    UnrecordedEnding.CANCELLED: Cause.STOPPED,
    UnrecordedEnding.DISCARDED: Cause.ABORTED,
    UnrecordedEnding.REPLACED: Cause.REPLACED,
}


def recorders(queue: str, headers: Headers) -> list[Extension]:
    """Returns the extensions that must store the ending of an event with these headers."""
    assignment = registry.assignments().get(queue)  # a reload may have removed it
    interests = (Interest.ALL, Interest.UNSEEN) if h.UNRECORDED in headers else (Interest.ALL,)
    return current().extensions.interested(queue, interests, assignment.extensions if assignment else (), headers)


def observers(interest: Interest) -> list[Extension]:
    """Returns the extensions that observe dead letters of all queues."""
    return current().extensions.interested("", (interest,))


def record(queue: str, message: Message) -> list[BaseException]:
    """Tells the ``recorders``, and returns what they have raised. The message has the headers of a dead letter."""
    cause = _CAUSES.get(message.headers.get(h.UNRECORDED), Cause.BURIED)
    return _call_and_collect_errors(
        [partial(_call_on_ended, extension, queue, message, cause) for extension in recorders(queue, message.headers)]
    )


def notify(queue: str, message: Message, lifespans: Lifespans, crashed: bool = False) -> list[BaseException]:
    """Tells the ``observers`` of a dead letter, and returns what they have raised. ``crashed`` says that the event
    has just killed its executor. The lifespans start before the application's own functions are called."""
    tell = partial(_call_on_ended, queue=queue, message=message, cause=Cause.CRASHED if crashed else Cause.BURIED)
    calls: list[Callable[[], None]] = []
    if crashed:
        calls += [partial(tell, extension) for extension in observers(Interest.CRASHES)]
    if listeners := observers(Interest.DEAD_LETTERS):
        calls += [lifespans.start, *(partial(tell, extension) for extension in listeners)]
    return _call_and_collect_errors(calls)


def _call_and_collect_errors(calls: Sequence[Callable[[], None]]) -> list[BaseException]:
    errors: list[BaseException] = []
    for call in calls:
        try:
            call()
        except BaseException as error:  # noqa: BLE001 - the other hooks are called too
            errors.append(error)
    return errors


def _call_on_ended(extension: Extension, queue: str, message: Message, cause: Cause) -> None:
    """Calls ``on_ended`` inside the extensions' ``around_burial``, for the event's tenant, in a copy of the current
    context."""

    def surrounded() -> None:
        name = message.headers.get(h.TENANT)
        state_tenant(name if isinstance(name, str | int) else None)
        with entered([other.around_burial for other in current().extensions.select(Extension.around_burial)]):
            call_on_ended(extension, Ending(broker(), queue, message, cause, h.text(message.headers, h.REASON)))

    copy_context().run(surrounded)
