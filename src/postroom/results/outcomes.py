"""What events returned, or why they were buried, in queues with ``keep_results``. For ``event_status``."""

import time
from collections.abc import Callable
from typing import Any

import msgspec

from postroom.publish.publish import broker
from postroom.queues import dead_letter, registry
from postroom.queues.queue import STEPS_SUFFIX
from postroom.queues.signals import Bury
from postroom.wire.event import current_event
from postroom.wire.message import Headers
from postroom.wire.reply import WrongReply, encoded

from .patience import patient_results
from .results import DONE, Row, results, results_beside


def kept_for(queue: str) -> bool:
    """Whether the outcomes of this queue's events are kept, as far as this process knows its worker."""
    assignment = registry.assignment(queue)
    has_flow = registry.assignment(queue + STEPS_SUFFIX) is not None
    return assignment is not None and (assignment.options.keep_results is not None or has_flow)


def outcome(queue: str, event_id: str) -> Row | None:
    """What is known of an event. Its ``state`` is ``DONE`` or ``FAILED``, or another one of a flow."""
    if registry.assignment(queue) is not None and not kept_for(queue):
        return None
    stored = results_beside(broker(), queue)
    return None if stored is None else stored.one(event_id)


def keeping(queue: str, consume: Callable[[Any], Any], seconds: float, is_async: bool) -> Callable[[Any], Any]:
    """``consume`` of a worker, which also stores what that returns. Raises PostroomError if it cannot be stored."""
    check_table(queue)

    def consume_and_keep(payload: Any) -> Any:
        returned = consume(payload)
        _keep(queue, current_event().id, returned, seconds)
        return returned

    async def consume_and_keep_async(payload: Any) -> Any:
        import asyncio

        returned = await consume(payload)
        await asyncio.to_thread(_keep, queue, current_event().id, returned, seconds)
        return returned

    return consume_and_keep_async if is_async else consume_and_keep


def check_table(queue: str) -> None:
    """Raises PostroomError if there is no table for what is to be remembered of this queue's events."""
    results(queue).one("")


def _keep(queue: str, event_id: str, returned: Any, seconds: float) -> None:
    """Raises Bury for what is no JSON: the worker has done its work, and must not do it again."""
    try:
        body = encoded(returned)
    except WrongReply as error:
        raise Bury(f"its result cannot be kept: {error}") from error
    stored = patient_results(queue)
    stored.set_own(event_id, DONE, "", body, seconds)
    stored.clean()


def buried(letter: dead_letter.DeadLetter, _: Headers) -> None:
    """An event of a queue with ``keep_results`` was buried."""
    assignment = registry.assignments()[letter.queue]
    if assignment.options.keep_results is not None:
        body = msgspec.json.encode(letter.reason)
        died = letter.died or time.time()
        patient_results(letter.queue).set_buried(letter.id, body, died, assignment.options.keep_results)
