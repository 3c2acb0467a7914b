"""Dead letters, and the decorator ``on_buried``."""

import inspect
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

from msgspec import structs

from postroom.base.wire import headers as h
from postroom.base.wire.codec import BadBody, parse
from postroom.base.wire.letter import Letter, letter
from postroom.base.wire.message import Headers, Message
from postroom.core.runtime.extension import Extension
from postroom.core.runtime.runtime import current
from postroom.errors import DeclarationError

from .generators import is_a, name_of


class DeadLetter(Letter, frozen=True):
    """An event that has failed for good.

    ``reason`` is a sentence. ``traceback`` is empty unless the worker raised an exception. ``attempts`` counts the
    attempts that failed, and ``crashes`` those that ended the worker's process. ``host`` is where the event was given
    up. ``published``, ``first_failed`` and ``died`` are seconds since the epoch. ``headers`` are the publisher's own,
    and ``body`` is the payload as it was published. ``name`` is the one that the publisher has given, or empty.
    """

    queue: str
    body: bytes
    headers: Headers
    traceback: str

    @property
    def payload(self) -> Any:
        """The payload as JSON data: a dict, a list, a string and so on. If it is not JSON, the bytes."""
        try:
            return parse(self.body)
        except BadBody:
            return self.body


OnBuried = Callable[[DeadLetter], Awaitable[None] | None]

F = TypeVar("F", bound=OnBuried)


def on_buried(function: F) -> F:
    """Decorates a plain or async function that is called with each event that is given up, of all queues. Declare it
    where the workers are declared.

    It runs before the dead letter is stored, in a process that runs nothing else. It may run twice for an event, so
    make it idempotent. What it raises is logged. If it takes longer than 10 seconds, the dead letter is stored, and
    the process is killed. That includes the start of the application's lifespans, which run in this process too.
    Raises DeclarationError for a generator.
    """
    if is_a(inspect.isgeneratorfunction, function) or is_a(inspect.isasyncgenfunction, function):
        raise DeclarationError(f"{name_of(function)} is a generator: called, it would run nothing; drop its yield")
    current().extensions.install(_BurialListener(function))
    return function


class _BurialListener(Extension):
    def __init__(self, function: OnBuried) -> None:
        self._function = function

    def on_buried(self, queue: str, message: Message) -> None:
        headers = message.headers
        own = {name: value for name, value in headers.items() if not name.startswith(h.PREFIX)}
        known = structs.asdict(letter(message, headers))
        traceback = h.text(headers, h.TRACEBACK)
        returned = self._function(
            DeadLetter(**known, queue=queue, body=message.body, headers=own, traceback=traceback)
        )
        if inspect.isawaitable(returned):
            from postroom.core.runtime.worker_loop import (
                current_loop,  # a process that only publishes does not need it
            )

            current_loop.get().call(lambda: returned)
