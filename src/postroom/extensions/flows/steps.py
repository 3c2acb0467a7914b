"""Steps that are events: those of ``Run.each`` and ``Run.all``, and those in queues of the application.

Such an event names its step in a header. What its worker returns is stored as the step's result. Whoever stores the
last one publishes the flow's event again.
"""

from collections.abc import Sequence
from functools import partial
from typing import Any, Final

import msgspec
from msgspec import Struct

from postroom.errors import DeclarationError, PublishError
from postroom.extensions.results.patience import patient_results, patiently
from postroom.extensions.results.results import Results
from postroom.extensions.results.states import StepState
from postroom.publish.publish import headers_of, message_of, publish_now
from postroom.queues.queue import Queue
from postroom.wire import headers as h
from postroom.wire.message import Message
from postroom.wire.reply import WrongReply, encoded

from .exactly_once import in_transaction
from .failure import Failure
from .functions import function_at, reference, result_type, typed
from .place import Place, place_in
from .waiting import wake

MOST_ITEMS: Final = 100_000

LOOKED_AT: Final = 500
"""Items whose presence is read at once."""


class Call(Struct, tag="call"):
    """Calls a function. ``once``: in a transaction that stores the result too."""

    function: str
    args: list[Any]
    kwargs: dict[str, Any]
    once: bool = False


def call_of(function: "partial[Any]", once: bool) -> Call:
    """The call of a function with its arguments. Raises DeclarationError if other processes could not find it."""
    path = reference(function.func)
    if not path:
        name = getattr(function.func, "__qualname__", repr(function.func))
        raise DeclarationError(f"{name} cannot be a step on other machines: give a function at the top of a module")
    return Call(path, list(function.args), function.keywords, once)


def publish(queue: Queue[Any], payloads: Sequence[Any], places: Sequence[Place]) -> None:
    """Publishes the events of a step."""
    messages = [
        message_of(queue, payload, None, {**headers_of(queue, None), h.STEP: place.header()})
        for payload, place in zip(payloads, places, strict=True)
    ]

    def send() -> None:
        nonlocal messages
        try:
            publish_now(queue.name, messages, 0.0)
        except PublishError as error:
            left = set(error.unpublished)
            messages = [message for message in messages if message.id in left]
            raise

    patiently(send)


# In the process that runs a step


def run(call: Call, using: str | None, place: Place, most: int) -> Any:
    """Calls the function. Returns what it returned. ``most``: bytes that this may have."""
    function = function_at(call.function)
    bound = typed(function, call.args, call.kwargs)
    act = partial(function, *bound.args, **bound.kwargs)
    if not call.once:
        return act()
    return result_type(function).decode(in_transaction(using, place, "", act, most))


def returned(event: Message, value: Any, most: int) -> None:
    """An event that is a step has run. ``most``: bytes that its result may have."""
    place = place_in(event.headers)
    if isinstance(value, Failure):
        given_up(place, value)
        return
    try:
        body = encoded(value, most)
    except WrongReply as error:  # to run it again would not help
        given_up(place, Failure("WrongReply", str(error)))
    else:
        _store(place, StepState.DONE, body)


def given_up(place: Place, failure: Failure) -> None:
    """A step will not succeed."""
    _store(place, StepState.FAILED, msgspec.json.encode(failure))


def _store(place: Place, state: StepState, body: bytes) -> None:
    stored = patient_results(place.queue)
    new = stored.finish(place.flow, place.step, place.item, state, "", body)
    if complete(stored, place):
        wake(stored, place.flow, again=not new)


_first_missing: dict[tuple[str, str, str], int] = {}
"""Up to where all items of a step were there when this process last looked. So it reads few rows for each result."""


def complete(stored: Results, place: Place) -> bool:
    """Whether all results of the step are there."""
    step = place.queue, place.flow, place.step
    first = _first_missing.get(step, 1)
    most = 1  # usually the first missing one is still missing, and nothing else need be read
    while first <= place.count:
        there = stored.items(place.flow, place.step, first, most)
        together = sum(item == first + number for number, item in enumerate(there))
        first += together
        if together < most:
            break
        most = LOOKED_AT
    if first > place.count:
        _first_missing.pop(step, None)
        return True
    if len(_first_missing) > 10_000:
        _first_missing.clear()
    _first_missing[step] = first
    return False
