"""``current_job``: what a job knows about itself while it runs."""

import sys
from typing import Protocol, SupportsFloat

from msgspec import structs

from postroom.base.policy.retry_rule import RetryRule, rule_for
from postroom.base.wire import headers as h
from postroom.base.wire.event import Event
from postroom.base.wire.message import Headers
from postroom.extend import Attempt, current, current_event, running


class RunningJob(Protocol):
    """The job that is running, as ``current_job`` returns it."""

    @property
    def id(self) -> str:
        """The id that ``enqueue`` has returned. It is the same in every attempt."""

    @property
    def queue(self) -> str:
        """The name of the job's queue."""

    @property
    def name(self) -> str:
        """The job's name. For one of Django's tasks, it is the dotted path of the function. In a direct call,
        it is the same as ``queue``."""

    @property
    def attempt(self) -> int:
        """The number of this attempt, 1 at first."""

    @property
    def is_last_attempt(self) -> bool:
        """Whether the job gets no further attempt if it fails now.

        While an exception is being handled, the answer follows the ``retry_rules`` for that exception. Elsewhere it
        is true only if no rule allows another attempt. In a flow, it applies to the running step. It does not foresee
        ``Retry``, ``Bury``, ``max_crashes`` or ``expires``, and it is false in a direct call."""

    @property
    def headers(self) -> Headers:
        """The headers with which the job was enqueued, without Postroom's own."""

    @property
    def published(self) -> float:
        """When the job was enqueued, in seconds since the epoch."""

    @property
    def first_failed(self) -> float | None:
        """When the job first failed, in seconds since the epoch, or None."""

    @property
    def age(self) -> float:
        """The seconds since the job was enqueued."""

    def progress(
        self, done: SupportsFloat | None = None, total: SupportsFloat | None = None, text: object = ""
    ) -> None:
        """Reports the job's progress to its status, ``postroom running`` and the dashboard, as in
        ``progress(3, 10, "page 3")``.

        It is cheap, so call it as often as you like: the worker gets the latest report up to 20 times a second. In a
        direct call, and in a process that the job has forked, it does nothing. A flow keeps its last report while it
        waits, and after its end.

        Args:
            done: How much of the work is done.
            total: How much work there is.
            text: What the job is doing. It is cut after 100 characters.
        """


def current_job() -> RunningJob:
    """Returns the ``RunningJob`` of this thread or task. Each job begins with a fresh context (``ContextVar``).

    A job that is called directly, as in a unit test, gets a new id and is in its first attempt.

    Raises:
        LookupError: No job is running here, or a batch of several is.
    """
    try:
        event = current_event()
    except LookupError:
        raise LookupError("no single job is running here: call current_job() inside a job or a flow") from None
    attempt = running.get()
    job = _JobEvent(*structs.astuple(event))
    if attempt is not None and (first_id := h.text(attempt.messages[0].headers, h.FIRST_ID)):
        job = structs.replace(job, id=first_id)  # It may be the idempotency key of an earlier attempt.
    vars(job).update(_running=attempt, _event=event)
    return job


class _JobEvent(Event, frozen=True, dict=True):
    """An event that knows its ``Attempt``, also on another thread. That is no field, so the event can still be
    encoded."""

    @property
    def name(self) -> str:
        attempt: Attempt | None = vars(self).get("_running")
        if attempt is None:
            return self.queue
        return attempt.event_name or self.queue

    @property
    def is_last_attempt(self) -> bool:
        attempt: Attempt | None = vars(self).get("_running")
        if attempt is None:
            return False
        return _is_last(attempt, sys.exception())

    def progress(
        self, done: SupportsFloat | None = None, total: SupportsFloat | None = None, text: object = ""
    ) -> None:
        Event.progress(vars(self).get("_event", self), done, total, text)  # That has the id in the queue.


def _is_last(attempt: Attempt, error: BaseException | None) -> bool:
    """Returns whether the event gets no retry if it fails with ``error``, or else with any error."""
    headers = attempt.messages[0].headers
    if h.REPLY_TO in headers:
        return True  # The error is the request's reply.
    job = current().registry.assignments[attempt.queue].for_event(headers)
    plan = job.route.retry_plan.with_rule(attempt.step_retries).with_rule(attempt.retry_overrides)
    if error is None:
        rules = [job.retry_rules.get(Exception, RetryRule()), *job.retry_rules.values()]
    else:
        rules = [rule_for(error, job.retry_rules)]
    return all(rule.drop or plan.with_rule(rule).is_last_attempt(headers) for rule in rules)
