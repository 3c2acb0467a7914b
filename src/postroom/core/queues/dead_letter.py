"""Dead letters, and the decorator ``on_buried``."""

import inspect
import logging
from collections.abc import Awaitable, Callable
from typing import Any

from msgspec import structs

from postroom.base.wire import headers as h
from postroom.base.wire.codec import BadBody, parse
from postroom.base.wire.letter import Letter, letter
from postroom.base.wire.message import Headers
from postroom.core.runtime.ending import Ending, Interest
from postroom.core.runtime.event_context import await_in_event_context
from postroom.core.runtime.extension import Extension
from postroom.core.runtime.runtime import current
from postroom.errors import DeclarationError
lazy from postroom.core.runtime.handler_loop import current_loop

from .generators import is_a, name_of

log = logging.getLogger("postroom")


class DeadLetter(Letter, frozen=True):
    """A job that has failed permanently. Times are in seconds since the epoch. Unknown values are 0, None or
    empty.

    Attributes:
        queue: The name of its queue.
        id: The job's id.
        name: The name with which it was enqueued, or empty.
        step: The step of a flow that has failed, or empty.
        tenant: Its tenant's name or schema, or empty.
        body: The arguments, as they were stored.
        headers: The application's own headers.
        reason: Why it is a dead letter, as a sentence.
        traceback: Empty unless the job raised an exception.
        attempts: How many attempts failed.
        crashes: How many attempts ended the job's process.
        host: Where it became a dead letter.
        published: When it was enqueued.
        first_failed: When it first failed.
        died: When it became a dead letter.
    """

    queue: str
    body: bytes
    headers: Headers
    traceback: str

    @property
    def payload(self) -> Any:
        """The arguments as JSON data: a dict, a list, a string and so on. If they are not JSON, this is the bytes."""
        try:
            return parse(self.body)
        except BadBody:
            return self.body


OnBuried = Callable[[DeadLetter], Awaitable[None] | None]


def on_buried[F: OnBuried](function: F) -> F:
    """Registers a function that is called when a worker makes a job of any queue a dead letter. Declare it where
    the jobs are declared.

    It runs in a separate process, and the dead letter waits up to 10 seconds for it. If the worker is killed
    meanwhile, the job runs again. The function may run twice for a job, so make it idempotent. What it raises is
    logged.

    If it takes longer than 10 seconds, including the start of the application's lifespans, its process is killed. A
    call is also lost if 1,000 jobs already wait for it, or if the worker exits at that moment; the log
    names the job. Flows and kept results do not depend on this call.

    It runs for the job's tenant, and under django-tenants in the job's schema. If that schema is gone, it is not
    called, because its queries would use the public tables.

    Args:
        function: A plain or async function that takes a ``DeadLetter``.

    Raises:
        DeclarationError: The function is a generator.
    """
    if is_a(inspect.isgeneratorfunction, function) or is_a(inspect.isasyncgenfunction, function):
        raise DeclarationError(
            f"{name_of(function)} is a generator, so calling it would run nothing: remove its yield"
        )
    current().extensions.install(_BurialListener(function))
    return function


class _BurialListener(Extension):
    def __init__(self, function: OnBuried) -> None:
        self._function = function

    def interest(self, queue: str) -> Interest:
        return Interest.DEAD_LETTERS

    def on_ended(self, ending: Ending) -> None:
        message = ending.message
        if ending.is_context_gone:
            log.warning(
                "the on_buried function %s is not called for job %s %s, because the job's schema does not exist",
                name_of(self._function),
                ending.queue,
                message.id,
            )
            return
        headers = message.headers
        application_headers = {name: value for name, value in headers.items() if not name.startswith(h.PREFIX)}
        letter_fields = structs.asdict(letter(message, headers))
        traceback = h.text(headers, h.TRACEBACK)
        result = self._function(
            DeadLetter(
                **letter_fields,
                queue=ending.queue,
                body=message.body,
                headers=application_headers,
                traceback=traceback,
            )
        )
        if inspect.isawaitable(result):
            current_loop.get().call(lambda: await_in_event_context(result))
