"""Gives the application's code its event's context outside the handler: in another task, or when the event ends."""

import logging
from collections.abc import Awaitable
from contextlib import AbstractContextManager
from contextvars import copy_context

from msgspec import structs

from postroom.base.wire import headers as h

from .ending import Ending
from .extension import ContextGone, Extension
from .extensions import entered
from .runtime import current

log = logging.getLogger("postroom")


def in_event_context() -> AbstractContextManager[object]:
    """Enters the extensions' ``around_context``, and returns a context manager that exits them."""
    return entered([extension.around_context for extension in current().extensions.select(Extension.around_context)])


async def await_in_event_context[T](awaitable: Awaitable[T]) -> T:
    """Awaits something in a task that an event's thread has started."""
    with in_event_context():
        return await awaitable


def call_on_ended(extension: Extension, ending: Ending) -> None:
    """Calls the extension's ``on_ended`` in the event's schema, if the event names one."""
    if h.TENANT_SCHEMA in ending.message.headers:
        copy_context().run(_call_in_context, extension, ending)
    else:
        extension.on_ended(ending)


def _call_in_context(extension: Extension, ending: Ending) -> None:
    try:
        for loader in current().extensions.select(Extension.load_context):
            loader.load_context(ending.queue, ending.message)
    except ContextGone:
        ending = structs.replace(ending, is_context_gone=True)
    except Exception:  # An outage that has ended the event must not also silence its alarm.
        log.debug("the context of job %s is incomplete", ending.message.id, exc_info=True)
    with in_event_context():
        extension.on_ended(ending)
