"""``keep_results``: stores what events returned, or why they were buried, for ``event_status``."""

import inspect
import time
from functools import partial
from typing import Any

import msgspec

from postroom.queues import registry
from postroom.queues.queue import STEPS_SUFFIX
from postroom.queues.signals import Bury
from postroom.runtime.attempt import Attempt
from postroom.runtime.extension import Extension, Handler
from postroom.runtime.runtime import broker, current
from postroom.wire import headers as h
from postroom.wire.message import Message
from postroom.wire.reply import WrongReply, encoded

from .results import Row, results, results_beside
from .retrying import retrying_results
from .states import ResultState


def kept_for(queue: str) -> bool:
    """Returns whether the queue's worker is a flow or has ``keep_results``. False if the worker is unknown here."""
    assignment = registry.assignment(queue)
    has_flow = registry.assignment(queue + STEPS_SUFFIX) is not None
    return assignment is not None and (assignment.options.keep_results is not None or has_flow)


def outcome(queue: str, event_id: str) -> Row | None:
    """Returns an event's own row, whose state is a ``ResultState`` or a ``FlowState``. None if it has no row."""
    if registry.assignment(queue) is not None and not kept_for(queue):
        return None
    stored = results_beside(broker(), queue)
    return None if stored is None else stored.one(event_id)


class KeptResults(Extension):
    """The extension for workers declared with ``keep_results``."""

    def wrap(self, queue: str, handler: Handler) -> Handler:
        """Stores what the worker returns. Raises PostroomError if there is no table for it."""
        check_table(queue)
        seconds = _seconds(queue)

        def keep(attempt: Attempt) -> Any:
            returned = handler(attempt)
            _keep(queue, attempt.events[0].id, returned, seconds)
            return returned

        async def keep_async(attempt: Attempt) -> Any:
            import asyncio

            returned = await handler(attempt)
            store = partial(_keep, queue, attempt.events[0].id, returned, seconds)
            database = current().database
            if database is not None and broker().results is None and registry.assignments()[queue].options.once:
                await database.bridge(queue).run(store)  # in the worker's transaction, which a thread cannot use
            else:
                await asyncio.to_thread(store)
            return returned

        return keep_async if inspect.iscoroutinefunction(handler) else keep

    def on_buried(self, queue: str, message: Message) -> None:
        reason = msgspec.json.encode(h.text(message.headers, h.REASON))
        died = h.moment(message.headers, h.DIED) or time.time()
        retrying_results(queue).set_buried(message.id, reason, died, _seconds(queue))


def _seconds(queue: str) -> float:
    return registry.assignments()[queue].options.keep_results or 0.0


def check_table(queue: str) -> None:
    """Raises PostroomError if the table ``results`` is not available."""
    results(queue).one("")


def _keep(queue: str, event_id: str, returned: Any, seconds: float) -> None:
    """Stores a result. Raises Bury if it is not JSON, because a retry would repeat work that is done."""
    try:
        body = encoded(returned)
    except WrongReply as error:
        raise Bury(f"its result cannot be kept: {error}") from error
    stored = retrying_results(queue)
    stored.set_own(event_id, ResultState.DONE, "", body, seconds)
    stored.clean()
