"""Waits for the result of a job or a flow, and converts it to the type of the function's return annotation.

Each poll reads one row of the table ``results``, and about once a second the history. The event is looked up in full
only when one of them has an outcome, because it may have been requeued since, and once more at the timeout.

If an id is used again, the wait is for the new call, whose outcome replaces the earlier one; with ``once=True`` the
first result stays. While the new call cannot be seen, in an outbox or in a queue of RabbitMQ, the earlier outcome is
reported. An expired result stays readable until a cleanup. With ``once=True``, a result is lost if the executor dies
right after the commit of the last attempt.
"""

import math
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Any, Final
lazy import asyncio

from postroom.base.system.annotations import UNREADABLE, type_hint
from postroom.base.system.durations import DURATION_FORMS, Duration, in_seconds
from postroom.base.wire.codec import BadBody, name_of
from postroom.base.wire.message import job_in_id, may_be_id, time_in_id
from postroom.base.wire.problem_note import parse_problem
from postroom.base.wire.recorded_classes import recognize
from postroom.base.wire.states import EventState, Outcome
from postroom.base.wire.tenants import is_chosen, whole_id
from postroom.base.wire.values import result_type
from postroom.errors import BrokerError, DeclarationError, JobFailed, PostroomError, ResultTimeout
from postroom.extend import (
    Address,
    Route,
    addresses_in_use,
    broker,
    current,
    current_tenant,
    find_assignment,
    former_addresses,
    id_at,
    is_remote,
    owning_queue,
    running,
    uncommitted,
)

from .flows.signals import has_flow
from .former_calls import find_call
from .locate import EventFacts, find_closure, in_history, locate
from .results import outcomes
from .results.result_notes import read_note
from .results.results import results
from .results.stored_outcome import StoredOutcome
from .tenant_ids import find_id, refuse_unless_found

POLL_SHARE: Final = 0.2
"""A caller sleeps for this share of the time that it has waited, within the following bounds in seconds."""
MIN_POLL_INTERVAL: Final = 0.02
MAX_POLL_INTERVAL: Final = 1.0
ID_CHECK_INTERVAL: Final = 10.0
"""Seconds after which a chosen id is looked up under tenants again, because RabbitMQ does not show every event."""

_REASONS_BY_STATE: Final = {
    "ready": "it waits for a worker; check that one runs",
    "delayed": "it is not due yet, or waits for its next attempt",
    "running": "it is still running",
    "waiting": "it waits for its steps or for a notification",
}
_REASONS_BY_CLOSURE: Final = {
    "queue_pause": "its queue is paused; run `postroom resume`",
    "key_pause": "its key is paused; resume it with set_limits(key=…, paused=False)",
    "queue_hold": "its queue is on hold, because a job has raised Retry with hold",
    "key_hold": "its key is on hold, because a job has raised Retry with hold",
}


class ResultWait:
    """Polls for the result of one event, on behalf of ``result`` or ``aresult``.

    ``lookups`` is a context manager that surrounds each lookup in the broker or the history. A poll that only reads
    the table ``results`` does not enter it.
    """

    def __init__(
        self,
        route: Route[Any],
        function: Callable[..., Any],
        event_id: str,
        timeout: Duration,
        lookups: AbstractContextManager[object] | None = None,
    ) -> None:
        self._lookups = lookups or nullcontext()
        self._job = route.job
        self._given_id = event_id
        self._route = route
        self._tenant = current_tenant()
        address = Address.of(route)
        if may_be_id(route.name, event_id):
            event_id = id_at(address, route, event_id)
        event_id = whole_id(event_id, self._tenant, route.job)
        self._present_id = event_id
        self._id_check_interval = ID_CHECK_INTERVAL
        self.queue = route.name
        self._function = function
        self.event_id = event_id
        kind = "flow" if has_flow(route.name) else "job"
        name = f"{kind} {route.label!r}"
        self._subject = f"the call {event_id} of {name}"
        seconds = in_seconds(timeout)
        if seconds is None or not seconds >= 0:
            raise PostroomError(f"timeout {timeout!r} for a result of {name}: give {DURATION_FORMS}, from 0")
        self._timeout = seconds
        if kind == "job" and not is_remote(route.name) and not outcomes.retention(route.name, route.job):
            raise PostroomError(f'{name} keeps no result: say how long to keep it, as in @job(keep_results="1h")')
        if not may_be_id(route.name, event_id):
            raise PostroomError(f"{event_id!r:.80} is not an id of {name}: pass what enqueue has returned")
        if (held := uncommitted(event_id)) is not None and held.queue == route.name:
            raise PostroomError(
                f"{self._subject} is enqueued when this transaction commits, so its result cannot arrive before then:"
                " wait after the commit, or enqueue it with with_options(outbox=False)"
            )
        self._began = time.monotonic()
        self._history_read = self._began
        self._id_checked = -math.inf
        self._have_jobs_run = False

    def check_id(self) -> None:
        """Finds out under which id the event is stored. Raises PostroomError if the id belongs to a tenant whom the
        caller has not named, and BrokerError."""
        self._id_checked = time.monotonic()
        if not is_chosen(self.event_id) and not former_addresses(self._route):
            return
        with self._lookups:
            if addresses_in_use(broker(), self._route):
                self._follow_call()
            else:
                self.event_id = find_id(broker(), Address.of(self._route), self._given_id, self._tenant)
            refuse_unless_found(broker(), self.queue, self.event_id, self._tenant)

    def _follow_call(self) -> None:
        """Turns to the name under which the call has ended or will end. An old worker may change that at any time."""
        self._id_check_interval = MAX_POLL_INTERVAL
        call = find_call(broker(), self._route, self._given_id, self._tenant)
        if call.awaits_forwarding:
            self.queue, self.event_id = self._route.name, self._present_id
        else:
            self.queue, self.event_id = call.queue, call.event_id

    def wait(self) -> Any:
        while (row := self._poll()) is None:
            time.sleep(self._next_poll_interval())
        return self._decode_result(row)

    async def wait_async(self) -> Any:
        while (row := await current().workers.call_in_thread(self._poll)) is None:
            await asyncio.sleep(self._next_poll_interval())
        return self._decode_result(row)

    def has_succeeded(self) -> bool:
        """Polls once. Raises JobFailed if the event has ended in another way."""
        return self._poll() is not None

    def check_exists(self, has_run: bool) -> None:
        """Raises ResultTimeout if the event is nowhere to be found. If it ``has_run`` and has no outcome, it may
        be waiting for a retry, so this does not raise on a broker that cannot show waiting events."""
        facts = self._locate()
        may_wait_unseen = has_run and facts.outcome is None and not broker().shows_events
        if facts.state is EventState.UNKNOWN and not may_wait_unseen:
            raise ResultTimeout(f"{self._subject} has no output: {_describe_location(facts)}")

    def _poll(self) -> StoredOutcome | None:
        """Returns the row of an event that is done, or None to keep waiting, also if the broker is unavailable.
        Raises JobFailed, and after the timeout ResultTimeout or BrokerError. Raises PostroomError if a handler would
        wait for its own queue."""
        is_last = time.monotonic() - self._began >= self._timeout
        results(self.queue)  # raises Unsupported if there is no table, which waiting would not change
        try:
            if (row := self._find_result(is_last=False)) is not None:
                return row
            if not is_last:
                self._refuse_own_queue()
            # In a test, this runs the waiting jobs, after which further polls would change nothing.
            self._have_jobs_run = current().workers.catch_up()
            if is_last or self._have_jobs_run:
                return self._find_result(is_last=True)
        except BrokerError as error:
            if error.permanent or is_last:
                raise
        return None

    def _next_poll_interval(self) -> float:
        waited = time.monotonic() - self._began
        interval = min(max(MIN_POLL_INTERVAL, waited * POLL_SHARE), MAX_POLL_INTERVAL)
        remaining = self._timeout - waited
        return max(0.0, min(interval, remaining))

    def _find_result(self, *, is_last: bool) -> StoredOutcome | None:
        """Returns the row of an event that is done. Raises JobFailed if it has ended otherwise. If it has not ended,
        this returns None, or with ``is_last`` raises ResultTimeout."""
        if is_last or time.monotonic() - self._id_checked >= self._id_check_interval:
            self.check_id()
        stored = outcomes.stored_outcome(broker(), self.queue, self.event_id)
        if stored is not None and stored.outcome is Outcome.SUCCEEDED and not self._looks_for_later_job():
            return stored
        if not is_last and not self._may_have_ended(stored):
            return None
        facts = self._locate()
        if facts.state is EventState.DONE:
            return facts.stored
        if facts.outcome not in (None, Outcome.SUCCEEDED):
            raise JobFailed(
                f"{self._subject} has no result: {facts.error or facts.outcome}", facts.error, str(facts.outcome)
            )
        if is_last:
            raise self._build_timeout_error(facts)
        return None

    def _locate(self) -> EventFacts:
        with self._lookups:
            return locate(broker(), self.queue, self.event_id)

    def _looks_for_later_job(self) -> bool:
        """Returns whether to ask the broker for a job that reuses the id of one that has succeeded. RabbitMQ would
        have to read all delayed jobs, so it is asked only for an id that the application has chosen."""
        return broker().shows_events or time_in_id(self.event_id) is None

    def _may_have_ended(self, stored: StoredOutcome | None) -> bool:
        if stored is not None and stored.outcome is not None:
            return True
        if time.monotonic() - self._history_read < MAX_POLL_INTERVAL:
            return False
        self._history_read = time.monotonic()
        with self._lookups:  # A command that lacks the application writes no row.
            recorded = in_history(broker(), self.queue, self.event_id)
        return recorded is not None and recorded.outcome is not Outcome.SUCCEEDED

    def _build_timeout_error(self, facts: EventFacts) -> ResultTimeout:
        """Returns the ResultTimeout to raise, which says where the event is, or that its id seems to be another
        job's. Such an id cannot be refused earlier, because the caller may have chosen it as the ``event_id`` for
        this job."""
        other_job = job_in_id(self._given_id)
        assignment = find_assignment(self.queue)
        is_unseen = facts.state is EventState.UNKNOWN or facts.is_guess
        may_be_other_job = is_unseen and self._job and other_job != self._job
        if may_be_other_job and assignment is not None and other_job in assignment.jobs:
            return ResultTimeout(
                f"job {self._job!r} has no result for {self._given_id} {self._describe_wait()}: "
                f"the id may be wrong, because it ends in {other_job!r}, another job of the queue {self.queue!r}. "
                "If that job has returned the id, ask it for the result"
            )
        with self._lookups:
            closure = find_closure(broker(), self.queue, self.event_id, facts)
        reason = _describe_location(facts) if closure is None else _REASONS_BY_CLOSURE[closure.kind]
        if is_remote(self.queue) and facts.state is EventState.UNKNOWN:
            reason += ". The other service must keep the job's results, with RabbitMQ in the database that you use"
        return ResultTimeout(f"{self._subject} has no result {self._describe_wait()}: {reason}")

    def _describe_wait(self) -> str:
        return "after the test's jobs have run" if self._have_jobs_run else f"after {self._timeout:g} s"

    def _refuse_own_queue(self) -> None:
        if (attempt := running.get()) is not None and self.queue in (attempt.queue, owning_queue(attempt.queue)):
            raise PostroomError(
                f"a job of queue {attempt.queue!r} cannot wait for {self._subject}, which may need its slot: "
                "call the function directly, give the job another queue, or use the steps of a flow"
            )

    def _decode_result(self, stored: StoredOutcome) -> Any:
        if stored.error:
            note = parse_problem(stored.error)
            if note.fingerprint is not None:
                with suppress(*UNREADABLE, DeclarationError, BadBody):
                    return recognize(result_type(self._function), stored.row.body, note)
            raise PostroomError(f"{self._subject} is done, but {stored.error}")
        try:
            annotation = type_hint(self._function, "return")
            value_type = result_type(self._function)
        except (*UNREADABLE, DeclarationError) as error:
            raise PostroomError(
                f"{self._subject} is done, but its return annotation cannot be used: {error}. "
                "Its status has the result as JSON"
            ) from error
        try:
            return value_type.decode(stored.row.body, read_note(stored.row.source, stored.row.body).shape)
        except BadBody as error:
            raise PostroomError(
                f"{self._subject} is done, but its result does not fit the annotation "
                f"{name_of(annotation)}: {error}. "
                "Its status has the result as JSON"
            ) from error


def _describe_location(facts: EventFacts) -> str:
    """Returns the part of a timeout's message that says where an event without a result is, or may be."""
    if facts.state in _REASONS_BY_STATE and not facts.is_guess:
        reason = _REASONS_BY_STATE[facts.state]
        if facts.error:
            reason += f" (the last attempt failed with {facts.error})"
        return reason
    if facts.outcome is Outcome.SUCCEEDED:
        return "it has succeeded, but its result has expired or was deleted"
    if broker().shows_events:
        reason = "it is not in its queue"
    else:
        reason = "it may wait in its queue, which RabbitMQ cannot show"
    return f"{reason}. It may be in an open transaction or the outbox, may have ended long ago, or the id is wrong"
