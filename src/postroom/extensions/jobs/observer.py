"""The methods with which an event of a job or a flow is looked up, cancelled and awaited."""

from collections.abc import Callable, Coroutine
from typing import Any, Final, Protocol, overload

from postroom.base.system.durations import Duration
from postroom.base.system.threads import refuse_on_a_loop
from postroom.extend import Route, acancel_event, cancel_event, joins_at_call, refuse_async
lazy from postroom.extensions.event_status import JobStatus, aevent_status, event_status
lazy from postroom.extensions.output_reader import Output
lazy from postroom.extensions.result_wait import ResultWait

RESULT_TIMEOUT: Final = 30.0
"""Seconds for which ``result`` waits by default."""


class ObserverMethods[R](Protocol):
    """The methods of ``Observer`` on a function that returns ``R``."""

    def status(self, job_id: str) -> JobStatus: ...

    async def astatus(self, job_id: str) -> JobStatus: ...

    def cancel(self, job_id: str, *, running: bool = False, connection: Any = None) -> bool | None: ...

    async def acancel(self, job_id: str, *, running: bool = False, connection: Any = None) -> bool | None: ...

    def output(self, job_id: str, after: str | None = None) -> Output: ...

    @overload
    def result[T](self: ObserverMethods[Coroutine[Any, Any, T]], job_id: str, timeout: Duration = ...) -> T: ...
    @overload
    def result(self, job_id: str, timeout: Duration = ...) -> R: ...

    @overload
    async def aresult[T](
        self: ObserverMethods[Coroutine[Any, Any, T]], job_id: str, timeout: Duration = ...
    ) -> T: ...
    @overload
    async def aresult(self, job_id: str, timeout: Duration = ...) -> R: ...


class Observer:
    """Observes the events of one job or flow. Its methods import the table ``results`` and flows late, because a
    process that only enqueues does not need them."""

    def __init__(self, route: Route[Any], function: Callable[..., Any]) -> None:
        self._route = route
        self._function = function
        self._name = function.__name__

    def status(self, job_id: str) -> JobStatus:
        """Returns a ``JobStatus``, which says where the job is, how far it is, and what became of it.

        Args:
            job_id: The id that ``enqueue`` has returned.
        """
        refuse_on_a_loop(f"{self._name}.status", "astatus")
        return event_status(self._route, job_id)

    async def astatus(self, job_id: str) -> JobStatus:
        """Returns the status like ``status``, from async code."""
        return await aevent_status(self._route, job_id)

    def cancel(self, job_id: str, *, running: bool = False, connection: Any = None) -> bool | None:
        """Cancels a job that is delayed or waits for a worker.

        For a job with ``once=True``, a call without ``running`` or ``connection`` records the cancellation, so that
        no job that was enqueued with this id runs. It waits for a running job to end, and returns True or False, also
        in a Django transaction. In an open SQLAlchemy session it returns None.

        Args:
            job_id: The id that ``enqueue`` has returned.
            running: Also cancels a running job: ``JobCancelled`` is raised in it, and it is not retried.
            connection: The transaction to join, as for ``with_options``.

        Returns:
            True if the job is cancelled, False if it has run, keeps running or does not exist, and None if the
            outcome is not known yet.

        Raises:
            BrokerError: The broker is unavailable.
            OutboxError: The database has no outbox.
            PostroomError: The database is locked for too long.

        The outcome is unknown on RabbitMQ for a job that waits in its queue, and in a transaction, where the
        cancellation takes effect at the commit. The job will then not run if it is still waiting.

        The call also returns None if the worker that holds the job does not answer within 2 seconds. That job may be
        cancelled later, or may run.
        """
        refuse_async(f"{self._name}.cancel", "acancel", connection)
        return cancel_event(self._route, job_id, running=running, connection=connection)

    @joins_at_call
    async def acancel(self, job_id: str, *, running: bool = False, connection: Any = None) -> bool | None:
        """Cancels like ``cancel``, from async code."""
        return await acancel_event(self._route, job_id, running=running, connection=connection)

    def output(self, job_id: str, after: str | None = None) -> Output:
        """Returns what the job passes to ``write_output``, as ``Chunk`` objects for ``for`` or ``async for``. The
        loop waits for new chunks, and ends when the job has succeeded. In a test with ``postroom.testing``, it
        runs the jobs instead of waiting.

        Args:
            job_id: The id that ``enqueue`` has returned.
            after: The ``position`` of the last chunk that you have. Without it, the output is read from its start.

        Raises:
            JobFailed: After the last chunk, if the job is a dead letter, or was cancelled, dropped or has expired.
                Its ``outcome`` says which.
            ResultTimeout: After 30 seconds, if there is no such job or its output has expired.
            PostroomError: The job has no ``keep_results``, or ``after`` is no position.
        """
        return Output(self._route, self._function, job_id, after)

    def result(self, job_id: str, timeout: Duration = RESULT_TIMEOUT) -> Any:
        """Waits until the job has ended, also through its retries. Returns what the function has returned, as the
        type of its return annotation. In a test with ``postroom.testing``, it runs the jobs instead of waiting.

        It polls one row at growing intervals, from 20 ms to 1 s.

        Args:
            job_id: The id that ``enqueue`` has returned.
            timeout: How long to wait.

        Raises:
            JobFailed: The job is a dead letter, or was cancelled, dropped or has expired.
            ResultTimeout: The timeout is over. The job may still run.
            BrokerError: The broker is unavailable at the timeout.
            PostroomError: The job has no ``keep_results``, the caller's own transaction holds the job, or a job
                would wait for its own queue. Also raised if the result was too large to keep, or does not fit the
                annotation.
        """
        refuse_on_a_loop(f"{self._name}.result", "aresult")
        return ResultWait(self._route, self._function, job_id, timeout).wait()

    @joins_at_call
    async def aresult(self, job_id: str, timeout: Duration = RESULT_TIMEOUT) -> Any:
        """Works like ``result``, from async code. It occupies no thread between its queries. Cancel it to stop
        waiting, which does not cancel the job."""
        return await ResultWait(self._route, self._function, job_id, timeout).wait_async()
