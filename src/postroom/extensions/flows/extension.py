"""How flows attach to the core."""

import logging
from collections.abc import Callable
from typing import Any, Final

import msgspec

from postroom.errors import BrokerError, SettingsError
from postroom.extensions.results.results import MAX_RETENTION, results
from postroom.extensions.results.retrying import retrying_results
from postroom.extensions.results.states import NOT_ENDED, FlowState
from postroom.policy.verdict import FailedAttempt
from postroom.publish.publish import send
from postroom.queues import registry
from postroom.queues.queue import STEPS_SUFFIX
from postroom.runtime.attempt import Attempt
from postroom.runtime.extension import CancelRequest, Extension
from postroom.runtime.runtime import broker
from postroom.threads import apart
from postroom.wire import headers as h
from postroom.wire.message import Message

from . import steps
from .cancelling import also_cancel, cancellation_of
from .failure import Failure
from .step_key import step_key_in

log = logging.getLogger("postroom")

STORE_TIMEOUT: Final = 30.0


class Flows(Extension):
    """The extension for the queue of a flow, and for any event that is a step of one."""

    def on_result(self, attempt: Attempt, result: Any) -> None:
        (message,) = attempt.messages
        if h.STEP in message.headers:
            steps.store_result(message, result, registry.queue(attempt.queue).max_bytes)

    def on_failure(self, queue: str, message: Message, error: BaseException, failed: FailedAttempt) -> None:
        """Fails a step whose event is dropped, because its flow would otherwise wait for ever."""
        if failed.kind.discards and h.STEP in message.headers:
            failure = Failure(failed.kind.capitalize(), failed.error)
            # Django allows no database access on the thread of an event loop.
            apart(lambda: steps.store_failure(step_key_in(message.headers), failure), "postroom-step", STORE_TIMEOUT)

    def on_buried(self, queue: str, message: Message) -> None:
        """Marks a buried flow as dead, and fails the step of a buried step's event. A child flow needs both."""
        headers = message.headers
        reason = h.text(headers, h.REASON)
        retrying_results(queue).change_own(
            message.id, FlowState.RUNNING, FlowState.DEAD, msgspec.json.encode(reason), MAX_RETENTION
        )
        if h.STEP in headers:
            error, _, text = (h.text(headers, h.LAST_ERROR) or reason).partition(": ")
            steps.store_failure(step_key_in(headers), Failure(error, text, h.text(headers, h.TRACEBACK)))

    def cancel(self, request: CancelRequest, proceed: Callable[[], bool | None]) -> bool | None:
        """Ends the flow too. A flow that waits has no event that the broker could cancel."""
        cancelled = proceed()
        if not _has_flow(request.queue, request.event_id):
            return cancelled
        if cancelled is not None:
            return also_cancel(results(request.queue), request.event_id, cancelled)
        # The cancellation takes effect at a commit, or the broker cannot tell. So a worker ends the flow later.
        send(request.queue + STEPS_SUFFIX, [cancellation_of(request.event_id)], 0.0, True, None, request.connection)
        return None


def _has_flow(queue: str, event_id: str) -> bool:
    """Returns whether the queue's worker is a flow. A process that has not imported the worker asks the broker
    whether it has checkpoints of this event, or a queue for steps."""
    if queue in registry.assignments():
        return queue + STEPS_SUFFIX in registry.assignments()
    try:
        if broker().results is None:
            return False
        row = results(queue).one(event_id)
        return (row is not None and row.state in NOT_ENDED) or queue + STEPS_SUFFIX in broker().queues()
    except (BrokerError, SettingsError) as error:  # a cancellation through the outbox must work without the broker
        log.warning("if %s has a flow that waits, it is not cancelled: import its module here (%s)", queue, error)
        return False
