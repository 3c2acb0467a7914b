"""Turns an event into its handler's payload, for a worker and for ``postroom check deploy``."""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any

from postroom.base.policy.verdict import FailureKind, newer_code_reason
from postroom.base.wire import headers as h
from postroom.base.wire.codec import BadBody
from postroom.base.wire.message import Headers, Message
from postroom.core.queues.assign import Assignment
from postroom.core.runtime.extensions import entered
from postroom.errors import WrongPayload

from .failure import Uncosted, Undecodable


def decode(
    assignment: Assignment, event: Message, around_context: Sequence[Callable[[], AbstractContextManager[object]]]
) -> Any:
    """Returns the payload, upgraded if it has an older version. ``around_context`` has that hook of the extensions.
    Raises Undecodable and NeedsNewerCode."""
    headers = event.headers
    if assignment.jobs:
        assignment = _assignment_of_job(assignment, headers)
    if h.VERSION in headers and h.number(headers, h.VERSION, 1) > assignment.route.version:
        raise Undecodable(newer_code_reason(headers, assignment.route.version), FailureKind.NEWER)
    try:
        if not around_context:
            return assignment.decode(event)
        with entered(around_context):
            return assignment.decode(event)
    except BadBody as error:
        raise Undecodable(str(error), FailureKind.UNDECODABLE) from error


def check_cost(assignment: Assignment, headers: Headers, payload: Any) -> None:
    """Raises Uncosted if the event lacks the cost that its queue counts, or Undecodable if it cannot have one.
    Exceptions of a cost function pass through."""
    job = assignment.for_event(headers)
    cost = job.route.cost
    if cost is None or cost.rate.cost_in(headers) is not None:
        return
    if job.calls is not None and isinstance(payload, dict):
        payload = {**job.calls.defaults, **payload}
    try:
        raise Uncosted(cost.of(payload))
    except WrongPayload as error:
        raise Undecodable(str(error), FailureKind.UNDECODABLE) from error


def _assignment_of_job(shared: Assignment, headers: Headers) -> Assignment:
    name = h.name_of(headers)
    if not name:
        raise Undecodable(f"jobs share the queue, and it has no header {h.NAME}", FailureKind.UNDECODABLE)
    assignment = shared.job_named(name)
    if assignment is None:
        raise Undecodable(newer_code_reason(headers, None), FailureKind.NEWER)
    return assignment
