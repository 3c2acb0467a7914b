"""The decorator ``@flow``, and ``notify_flow``."""

import inspect
import logging
from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar, get_type_hints

from msgspec import structs

from postroom.errors import DeclarationError, StepFailed, UnknownQueue, WrongPayload
from postroom.extensions.results.outcomes import check_table
from postroom.extensions.results.results import DEFAULT_RETENTION
from postroom.extensions.results.retrying import retrying_results
from postroom.publish.publish import aqueue_json_publish, queue_json_publish, refuse_on_a_loop
from postroom.queues import registry
from postroom.queues.assign import AssignQueue, Options, assign_queue
from postroom.queues.declaring import declares, here, refuse
from postroom.queues.queue import STEPS_SUFFIX, Queue
from postroom.queues.retry_rule import RetryRule
from postroom.queues.worker import Worker
from postroom.runtime.attempt import current_attempt, current_event
from postroom.wire.message import check_id

from . import steps
from .cancelling import Cancellation, alive, cancel
from .failure import FAILURES, failure_of
from .run import Run, is_last, run_flow
from .step_key import step_key_in
from .steps import Call
from .waiting import Notification, notification_step, store_notification

log = logging.getLogger("postroom")

_NOT_FOR_STEPS = ("using", "keep_results")
"""Options of a flow that the queue of its parallel steps does not have."""

F = TypeVar("F", bound=Callable[..., Any])


class DeclareFlow(AssignQueue, frozen=True):
    """Assigns the decorated function to a queue as a flow, which is a durable workflow. The function is called with a
    ``Run`` and the payload, and the methods of ``Run`` checkpoint its steps. Publish to the queue to start a flow.

    Takes the queue or its name, and the options of ``assign_queue``. The options also apply to the queue of the
    flow's parallel steps, which is named ``NAME.steps``. ``timeout`` is the time limit of each step. ``using`` is the
    database of ``Run.once``. ``keep_results`` is 7 days by default.

    Raises DeclarationError.
    """

    called = "flow"

    def __call__(self, target: F) -> F:
        try:
            payload = _payload_type(self, target)
        except DeclarationError as error:
            refuse(error, here())
            return target
        name = self.queue.name if isinstance(self.queue, Queue) else self.queue
        using, kept = self.using, DEFAULT_RETENTION if self.keep_results is None else self.keep_results
        takes_payload = len(inspect.signature(target).parameters) > 1

        class Flow(Worker[payload]):  # type: ignore[valid-type]
            def start(self) -> None:
                check_table(name)
                self._results = retrying_results(name)
                self._assignment = registry.assignments()[name]
                self._steps = registry.queue(name + STEPS_SUFFIX)

            def consume(self, event: Any) -> Any:
                its = self._assignment
                run = Run(its.queue, self._steps, its.retry_rules, using, self._results, kept)
                return run_flow(run, partial(target, run, event) if takes_payload else partial(target, run))

        for attribute in ("__module__", "__name__", "__qualname__", "__doc__"):
            setattr(Flow, attribute, getattr(target, attribute))
        # A retry cannot fix these errors. It can fix FlowChanged, because old and new code run during a deploy.
        rules = dict.fromkeys((DeclarationError, StepFailed, WrongPayload), RetryRule(max_attempts=1))
        rules |= {} if self.retry_rules is None else self.retry_rules
        declaration = structs.replace(self, using=None, retry_rules=rules, keep_results=None)
        declaration._register(Flow, extensions=("flows",), companions=(name + STEPS_SUFFIX,))
        _declare_steps(self, name)
        return target


flow = declares("flow")(DeclareFlow)


def _payload_type(given: DeclareFlow, target: Any) -> Any:
    """Returns the type of the flow's payload. Raises DeclarationError if the function cannot be a flow."""
    name = getattr(target, "__qualname__", repr(target))
    if not inspect.isfunction(target) or inspect.iscoroutinefunction(target) or inspect.isgeneratorfunction(target):
        raise DeclarationError(f"{name} cannot be a flow: write a plain function, def {name}(run: Run, payload)")
    parameters = list(inspect.signature(target).parameters)
    if not 1 <= len(parameters) <= 2:
        raise DeclarationError(
            f"{name}({', '.join(parameters)}) cannot be a flow, because that is called with a Run and the event's "
            "payload; if you need several values, publish a dataclass"
        )
    if given.once:
        raise DeclarationError(f"flow {name} has once=True: call its steps by run.once instead")
    if isinstance(given.queue, Queue) and (given.queue.order is not None or given.queue.unique):
        raise DeclarationError(
            f"queue {given.queue.name!r} has order_by or unique_by, and the event of a flow comes again and again"
        )
    try:
        hints = get_type_hints(target)
    except NameError as error:
        raise DeclarationError(f"the annotations of flow {name} cannot be read: {error}") from error
    if hints.get(parameters[0], Run) not in (Run, Any):
        raise DeclarationError(f"{name} cannot be a flow: its first argument is a Run, def {name}(run: Run, payload)")
    return hints.get(parameters[1], Any) if len(parameters) == 2 else Any


def _declare_steps(given: DeclareFlow, name: str) -> None:
    """Declares the queue and the worker for a flow's parallel steps, notifications and cancellations."""
    queue = registry.queue(name)
    limits = {limit: getattr(queue, limit) for limit in ("max_attempts", "backoff", "max_crashes", "max_bytes")}
    of_steps: Queue[Any] = Queue(name + STEPS_SUFFIX, Call | Notification | Cancellation, **limits)
    options = {option: getattr(given, option) for option in Options.__struct_fields__ if option not in _NOT_FOR_STEPS}

    @assign_queue(of_steps, retry_rules=given.retry_rules, **options)
    def run_step(event: Call | Notification | Cancellation) -> Any:
        attempt = current_attempt()
        (message,) = attempt.messages
        if isinstance(event, Notification):
            return store_notification(name, message, event)
        if isinstance(event, Cancellation):
            return cancel(retrying_results(name), event.flow)
        key = step_key_in(message.headers)
        current_event().progress(text=f"{key.flow}: {key.step} {key.item} of {key.count}")
        if not alive(name, key.flow):
            attempt.result_deferred = True  # the flow has ended, so no result is stored
            return None
        try:
            return steps.run(event, given.using, key, of_steps.max_bytes)
        except FAILURES as error:
            if not is_last(error, of_steps, given.retry_rules or {}, current_event().attempt):
                raise
            which = (key.step, key.item, key.count)
            log.warning("%s %s: step %r %d of %d was given up", name, key.flow, *which, exc_info=error)
            return failure_of(error)


def notify_flow(
    queue: Queue[Any] | str,
    flow_id: str,
    name: str,
    value: Any = None,
    *,
    using: str | None = None,
    connection: Any = None,
) -> None:
    """Notifies a flow, so that its ``Run.wait_for(name)`` returns ``value``. The notification may arrive before the
    flow waits. If the flow has ended, it is ignored.

    ``queue`` is the flow's queue, and ``flow_id`` is the id of the event that started the flow. Transactions,
    ``using``, ``connection`` and exceptions are those of ``queue_json_publish``. Raises UnknownQueue if the queue has
    no flow.
    """
    if connection is None:
        refuse_on_a_loop("notify_flow", "anotify_flow")
    event = _notification(queue, flow_id, name, value)
    queue_json_publish(_steps_of(queue), event, urgent=True, using=using, connection=connection)


async def anotify_flow(queue: Queue[Any] | str, flow_id: str, name: str, value: Any = None) -> None:
    """Notifies a flow like ``notify_flow``, from async code."""
    await aqueue_json_publish(_steps_of(queue), _notification(queue, flow_id, name, value), urgent=True)


def _notification(queue: Queue[Any] | str, flow_id: str, name: str, value: Any) -> Notification:
    """Returns the payload of a notification. Raises WrongPayload, and PostroomError for an invalid id or name."""
    if not isinstance(flow_id, str):
        raise WrongPayload(f"the id of a flow is the text that the publish has returned, and this is {flow_id!r:.80}")
    check_id(registry.queue(queue).name, flow_id)
    notification_step(name)
    return Notification(flow_id, name, value)


def _steps_of(queue: Queue[Any] | str) -> str:
    """Returns the name of the queue of a flow's steps. Raises UnknownQueue."""
    name = registry.queue(queue).name
    if registry.assignment(name) is None or name + STEPS_SUFFIX not in registry.assignments():
        raise UnknownQueue(f"queue {name!r} has no flow: declare its worker with @flow")
    return name + STEPS_SUFFIX
