"""Calls the extensions' hooks for an event that becomes a dead letter."""

from collections.abc import Callable
from contextvars import copy_context
from functools import partial

from postroom.queues import registry
from postroom.runtime.extension import Extension
from postroom.runtime.extensions import entered
from postroom.runtime.runtime import current
from postroom.wire.message import Headers, Message

from .lifespans import Lifespans


def listeners(queue: str, headers: Headers) -> list[Extension]:
    """Returns the extensions that have an ``on_buried`` for an event with these headers."""
    assignment = registry.assignments().get(queue)  # a reload may have removed it
    return current().extensions.select(Extension.on_buried, assignment.extensions if assignment else (), headers)


def notify(queue: str, message: Message, lifespans: Lifespans, crashed: bool = False) -> list[BaseException]:
    """Calls all hooks, each in a context of its own, and returns what they have raised. The message has the headers
    of the dead letter. ``crashed``: the event has just killed its executor.

    The application's hooks come last, after its lifespans have started, so that neither can delay Postroom's own."""
    extensions = current().extensions
    hooks = [each.on_crash for each in extensions.select(Extension.on_crash)] if crashed else []
    found = listeners(queue, message.headers)
    hooks += [each.on_buried for each in found if each not in extensions.installed]
    calls: list[Callable[[], None]] = [partial(_call, partial(hook, queue, message)) for hook in hooks]
    if installed := [each for each in found if each in extensions.installed]:
        calls += [lifespans.start, *(partial(_call, partial(each.on_buried, queue, message)) for each in installed)]
    errors: list[BaseException] = []
    for call in calls:
        try:
            call()
        except BaseException as error:  # noqa: BLE001 - the other hooks are called too
            errors.append(error)
    return errors


def _call(hook: Callable[[], None]) -> None:
    def surrounded() -> None:
        with entered([each.around_burial for each in current().extensions.select(Extension.around_burial)]):
            hook()

    copy_context().run(surrounded)
