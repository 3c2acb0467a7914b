"""Steps that are separate events: those of ``Run.each`` and ``Run.all``, and those in the application's queues.

Such an event names its step in a header, and its worker's result is stored as the step's checkpoint. The process that
stores the step's last result wakes the flow.
"""

from collections.abc import Sequence
from functools import partial
from typing import Any, Final

import msgspec
from msgspec import Struct

from postroom.errors import DeclarationError, PublishError
from postroom.extensions.results.results import Results
from postroom.extensions.results.retrying import retry_while_unavailable, retrying_results
from postroom.extensions.results.states import StepState
from postroom.publish.publish import headers_of, message_of, publish_now
from postroom.queues.queue import Queue
from postroom.wire import headers as h
from postroom.wire.message import Message
from postroom.wire.reply import WrongReply, encoded

from .exactly_once import in_transaction
from .failure import Failure
from .functions import function_at, reference, result_type, typed
from .step_key import StepKey, step_key_in
from .waiting import wake

MAX_ITEMS: Final = 100_000
ITEMS_PER_QUERY: Final = 500


class Call(Struct, tag="call"):
    """The payload of a parallel step. With ``once``, the function runs in a transaction that stores its result."""

    function: str
    args: list[Any]
    kwargs: dict[str, Any]
    once: bool = False


def call_of(function: "partial[Any]", once: bool) -> Call:
    """Returns the payload for a call. Raises DeclarationError if other processes could not import the function."""
    path = reference(function.func)
    if not path:
        name = getattr(function.func, "__qualname__", repr(function.func))
        raise DeclarationError(f"{name} cannot be a step on other machines: give a function at the top of a module")
    return Call(path, list(function.args), function.keywords, once)


def publish(queue: Queue[Any], payloads: Sequence[Any], keys: Sequence[StepKey]) -> None:
    """Publishes an event for each item of a step, and retries while the broker is unavailable."""
    messages = [
        message_of(queue, payload, None, {**headers_of(queue, None), h.STEP: key.header()})
        for payload, key in zip(payloads, keys, strict=True)
    ]

    def send() -> None:
        nonlocal messages
        try:
            publish_now(queue.name, messages, 0.0)
        except PublishError as error:
            left = set(error.unpublished)
            messages = [message for message in messages if message.id in left]
            raise

    retry_while_unavailable(send)


# In the process that runs a step


def run(call: Call, using: str | None, key: StepKey, max_bytes: int) -> Any:
    """Calls the function of a parallel step, and returns its result."""
    function = function_at(call.function)
    bound = typed(function, call.args, call.kwargs)
    act = partial(function, *bound.args, **bound.kwargs)
    if not call.once:
        return act()
    return result_type(function).decode(in_transaction(using, key, "", act, max_bytes))


def store_result(event: Message, value: Any, max_bytes: int) -> None:
    """Stores the result of a step's event. A ``Failure``, or a result that cannot be encoded, fails the step."""
    key = step_key_in(event.headers)
    if isinstance(value, Failure):
        store_failure(key, value)
        return
    try:
        body = encoded(value, max_bytes)
    except WrongReply as error:  # to run it again would not help
        store_failure(key, Failure("WrongReply", str(error)))
    else:
        _store(key, StepState.DONE, body)


def store_failure(key: StepKey, failure: Failure) -> None:
    """Stores an item's final failure, and wakes the flow if no other item is missing."""
    _store(key, StepState.FAILED, msgspec.json.encode(failure))


def _store(key: StepKey, state: StepState, body: bytes) -> None:
    stored = retrying_results(key.queue)
    new = stored.finish(key.flow, key.step, key.item, state, "", body)
    if complete(stored, key):
        wake(stored, key.flow, again=not new)


_first_missing: dict[tuple[str, str, str], int] = {}
"""The first item of each step that was missing at the last check. The next check starts there, and reads few rows."""


def complete(stored: Results, key: StepKey) -> bool:
    """Returns whether all results of the step are stored."""
    step = key.queue, key.flow, key.step
    first = _first_missing.get(step, 1)
    limit = 1  # usually the first missing one is still missing, and nothing else need be read
    while first <= key.count:
        there = stored.items(key.flow, key.step, first, limit)
        together = sum(item == first + number for number, item in enumerate(there))
        first += together
        if together < limit:
            break
        limit = ITEMS_PER_QUERY
    if first > key.count:
        _first_missing.pop(step, None)
        return True
    if len(_first_missing) > 10_000:
        _first_missing.clear()
    _first_missing[step] = first
    return False
