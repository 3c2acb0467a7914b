"""Calls the extensions' hooks for an event that becomes a dead letter."""

from collections.abc import Callable, Sequence
from contextvars import copy_context
from functools import partial

from postroom.base.wire.headers import UNRECORDED
from postroom.base.wire.message import Headers, Message
from postroom.core.queues import registry
from postroom.core.runtime.extension import Extension
from postroom.core.runtime.extensions import entered
from postroom.core.runtime.runtime import current

from .lifespans import Lifespans


def recorders(queue: str, headers: Headers) -> list[Extension]:
    """Returns the built-in extensions that have an ``on_buried`` for an event with these headers."""
    extensions = current().extensions
    assignment = registry.assignments().get(queue)  # a reload may have removed it
    found = extensions.select(Extension.on_buried, assignment.extensions if assignment else (), headers)
    return [each for each in found if each not in extensions.installed]


def listeners() -> list[Extension]:
    """Returns the application's extensions that have an ``on_buried``."""
    extensions = current().extensions
    return [each for each in extensions.select(Extension.on_buried) if each in extensions.installed]


def record(queue: str, message: Message) -> list[BaseException]:
    """Calls the built-in extensions' ``on_buried`` hooks, or ``record_ending`` for an ``UNRECORDED`` event, and
    returns what they have raised. The message has the headers of the dead letter."""
    if UNRECORDED in message.headers:
        hooks = [each.record_ending for each in current().extensions.select(Extension.record_ending)]
    else:
        hooks = [each.on_buried for each in recorders(queue, message.headers)]
    return _errors_of([partial(_call, hook, queue, message) for hook in hooks])


def notify(queue: str, message: Message, lifespans: Lifespans, crashed: bool = False) -> list[BaseException]:
    """Starts the lifespans and calls the application's ``on_buried`` hooks, if it has any. With ``crashed``, which
    means that the event has just killed its executor, calls the ``on_crash`` hooks first. Returns all exceptions that
    were raised."""
    on_crash = current().extensions.select(Extension.on_crash) if crashed else []
    calls: list[Callable[[], None]] = [partial(_call, each.on_crash, queue, message) for each in on_crash]
    if installed := listeners():
        calls += [lifespans.start, *(partial(_call, each.on_buried, queue, message) for each in installed)]
    return _errors_of(calls)


def _errors_of(calls: Sequence[Callable[[], None]]) -> list[BaseException]:
    errors: list[BaseException] = []
    for call in calls:
        try:
            call()
        except BaseException as error:  # noqa: BLE001 - the other hooks are called too
            errors.append(error)
    return errors


def _call(hook: Callable[[str, Message], None], queue: str, message: Message) -> None:
    """Calls a hook inside the extensions' ``around_burial``, in a copy of the current context."""

    def surrounded() -> None:
        with entered([each.around_burial for each in current().extensions.select(Extension.around_burial)]):
            hook(queue, message)

    copy_context().run(surrounded)
