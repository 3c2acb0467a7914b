"""Looks an event up. ``status``, ``result``, ``postroom job`` and the dashboard are views of its answer.

No store knows every event. The broker and its consumers have those that have not ended, and dead letters. The table
``results`` has flows and kept results. The history has the last attempt of the others.
"""

from collections.abc import Sequence
from contextlib import closing, suppress
from functools import partial

from msgspec import Struct

from postroom.base.policy.overlap import RunState, UnfinishedEvents
from postroom.base.policy.report import Closure
from postroom.base.system.threads import in_background
from postroom.base.wire import headers as h
from postroom.base.wire.event import Progress
from postroom.base.wire.retries import is_retry
from postroom.base.wire.states import EventState, Outcome
from postroom.errors import BrokerError, OutboxError
from postroom.extend import (
    Broker,
    InspectedEvent,
    MissingQueue,
    OutboxSource,
    RecordedAttempt,
    current,
    last_attempt,
    read_closure,
    relayed_sources,
)

from .flows.later_starts import find_new_start
from .flows.record import SUSPENDED, StoredFlow, stored_in
from .flows.signals import has_flow
from .flows.store import stored_progress
from .results.flow_rows import require_flow_rows
from .results.outcomes import stored_outcome, stores_outcomes
from .results.results import find_results
from .results.states import ENDED, FlowState
from .results.stored_outcome import StoredOutcome

MAX_OUTBOX_ROWS = 1000
OUTBOX_TIMEOUT = 5.0


class EventFacts(Struct):
    """How an event stands. The first fields are those of ``JobStatus``. ``found`` is the event as the broker has
    shown it, and ``stored`` its row in ``results``. ``is_guess`` marks an event that RabbitMQ may hold, and
    ``is_next_flow`` a start that follows a cancelled flow."""

    state: EventState
    outcome: Outcome | None = None
    attempt: int = 1
    error: str = ""
    due: float | None = None
    progress: Progress | None = None
    found: InspectedEvent | None = None
    stored: StoredOutcome | None = None
    is_guess: bool = False
    is_next_flow: bool = False

    @property
    def is_found(self) -> bool:
        """Whether one of the stores has the event."""
        return not self.is_guess and (self.outcome is not None or self.state is not EventState.UNKNOWN)


def locate(broker: Broker, queue: str, event_id: str) -> EventFacts:
    """Returns where an event is, or how it has ended. Raises BrokerError."""
    facts = _in_stores(broker, queue, event_id) or in_history(broker, queue, event_id)
    if facts is None and not broker.shows_events:
        with suppress(MissingQueue):
            facts = _look_again(broker, queue, event_id)
    facts = facts or EventFacts(EventState.UNKNOWN)
    is_flow = has_flow(queue) if facts.stored is None else facts.stored.is_flow
    if is_flow and facts.progress is None and not facts.is_next_flow:
        facts.progress = _last_progress(broker, queue, event_id)
    return facts


def _last_progress(broker: Broker, queue: str, flow_id: str) -> Progress | None:
    """Reads the row again, because the flow may have stored a later progress while its consumer was asked."""
    rows = find_results(broker, queue)
    if rows is None or (row := rows.one(flow_id)) is None:
        return None
    return stored_progress(rows, flow_id, stored_in(row))


def _look_again(broker: Broker, queue: str, event_id: str) -> EventFacts | None:
    """Looks for an event that RabbitMQ has not shown, because it was ready or on its way to a consumer. Raises
    MissingQueue."""
    if not stores_outcomes(queue):  # Such an event is unknown while it is ready, so the delay queues are spared.
        return _in_consumer(broker, queue, event_id)
    if broker.figures(queue).ready:
        return EventFacts(EventState.READY, is_guess=True)  # It has not ended, so it is probably among them.
    return _in_stores(broker, queue, event_id)


def find_closure(broker: Broker, queue: str, event_id: str, facts: EventFacts) -> Closure | None:
    """Returns the pause or hold for which a located event waits, or None. Raises BrokerError."""
    if facts.state not in (EventState.READY, EventState.DELAYED):
        return None
    if broker.controls is None:
        with suppress(BrokerError):  # This account may be unable to read the queue.
            return Closure("queue_pause") if broker.figures(queue).paused else None
        return None
    event = facts.found or broker.find(queue, event_id)
    message = None if event is None else event.message
    assignment = current().registry.assignments.get(queue)
    closure = read_closure(broker.controls, queue, message, None if assignment is None else assignment.key_rules)
    if closure is None or closure.seconds is None or closure.seconds >= (facts.due or 0.0):
        return closure
    # The hold ends before the event is due. The retry that has asked for a hold may be due just after it.
    return closure if message is not None and is_retry(message.headers, message.body) else None


class RunLookup:
    """The form of ``locate`` for many events, which only says whether they have ended. Use one for each sweep, and
    only for events that were published before it."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._reported: dict[str, UnfinishedEvents] = {}

    def states(self, queue: str, event_ids: Sequence[str]) -> dict[str, RunState]:
        """Asks the broker once, and the table ``results`` once for flows. Only an event about which these say nothing
        is looked up in the history. Raises BrokerError."""
        unfinished = self._unfinished(queue, event_ids)
        states = {event_id: unfinished.state_of(event_id) for event_id in event_ids}
        if has_flow(queue):
            stored = require_flow_rows(self._broker, queue).read_states(event_ids)
            states |= {flow_id: _state_of_flow(state, states[flow_id]) for flow_id, state in stored.items()}
        for event_id in event_ids:
            if states[event_id] is RunState.UNKNOWN and in_history(self._broker, queue, event_id) is not None:
                states[event_id] = RunState.ENDED
        return states

    def _unfinished(self, queue: str, event_ids: Sequence[str]) -> UnfinishedEvents:
        if self._broker.shows_events:
            return self._broker.unfinished(queue, event_ids)
        if queue not in self._reported:
            self._reported[queue] = self._broker.unfinished(queue, event_ids)
        return self._reported[queue]


def _state_of_flow(stored: int, event: RunState) -> RunState:
    if stored in SUSPENDED:
        return RunState.UNFINISHED
    if stored != FlowState.RUNNING:
        return RunState.ENDED  # The broker may still have the timer of a sleep.
    if event is RunState.UNFINISHED:
        return event
    return RunState.UNKNOWN  # It was woken just now, or its event is lost.


def in_history(broker: Broker, queue: str, event_id: str) -> EventFacts | None:
    """Returns how the history says that an event has ended, or None if it does not say so or cannot be read."""
    attempt = last_attempt(broker, queue, event_id)
    return None if attempt is None else ending_of(attempt)


def ending_of(attempt: RecordedAttempt) -> EventFacts | None:
    """Returns how an event has ended with this attempt, or None if it goes on."""
    if attempt.final_outcome is None:
        return None
    if attempt.final_outcome is Outcome.SUCCEEDED and has_flow(attempt.queue) and not attempt.ending:
        return None  # The flow has only begun to wait.
    return EventFacts(EventState.UNKNOWN, attempt.final_outcome, attempt.attempt, attempt.error)


def in_outbox(queue: str, event_id: str) -> EventFacts | None:
    """Returns the facts of an event that is among its queue's oldest rows in an outbox, unless a later one of these
    rows cancels it. An outbox that cannot be read is skipped."""
    sources = [source for source in relayed_sources() if source.used]
    if not sources:
        return None
    # On this thread, Django would hand out the caller's own connection, which may be in a transaction.
    search = in_background(partial(_search_outboxes, sources, queue, event_id))
    try:
        return search.result(OUTBOX_TIMEOUT)
    except TimeoutError:
        return None


def _search_outboxes(sources: Sequence[OutboxSource], queue: str, event_id: str) -> EventFacts | None:
    for source in sources:
        with suppress(OutboxError), closing(source.open()) as database:
            rows = [row for row in database.oldest(queue, MAX_OUTBOX_ROWS) if row.message.id == event_id]
            if not rows or rows[-1].meta.cancel:
                continue
            due = rows[-1].meta.due - current().clock()
            if due <= 0:
                return EventFacts(EventState.READY)
            event = InspectedEvent(EventState.DELAYED, rows[-1].message, due)
            return EventFacts(event.state, due=due, found=event)
    return None


def recorded_drop(broker: Broker, queue: str, flow_id: str) -> EventFacts | None:
    """Returns the last attempt of a flow that has raised ``Drop``. Only the history tells such a flow from a
    cancelled one, because their rows are the same."""
    recorded = in_history(broker, queue, flow_id)
    if recorded is not None and recorded.outcome is Outcome.DROPPED:
        return recorded
    return None


def _in_stores(broker: Broker, queue: str, event_id: str) -> EventFacts | None:
    stored = stored_outcome(broker, queue, event_id)
    if (cancelled := _cancelled_flow(stored)) is not None:
        start = find_new_start(broker, require_flow_rows(broker, queue), event_id, cancelled)
        stored = stored_outcome(broker, queue, event_id)  # The new flow may have begun meanwhile.
        if start is not None and _cancelled_flow(stored) is not None:
            return _from_start(start)
    # A flow ignores further events with its id. A job's dead letter may have been requeued, or its id reused.
    if stored is not None and stored.is_flow and stored.row.state in (*SUSPENDED, *ENDED):
        return _from_row(broker, queue, event_id, stored)
    facts = _in_broker(broker, queue, event_id)
    if facts is not None and not _is_leftover(facts, stored):
        facts.stored = stored
        return facts
    stored = stored_outcome(broker, queue, event_id)  # It may have ended meanwhile.
    if stored is None or _was_requeued(broker, queue, event_id, stored):
        return None
    return _from_row(broker, queue, event_id, stored)


def _cancelled_flow(stored: StoredOutcome | None) -> StoredFlow | None:
    """Returns the state of a cancelled flow, unless its compensation has died. Until that is dealt with, no new flow
    begins, so the dead letter is what users must see."""
    if stored is None or not stored.is_flow or stored.row.state == FlowState.DEAD:
        return None
    flow = stored_in(stored.row)
    return flow if flow.is_cancelled else None


def _from_start(start: InspectedEvent) -> EventFacts:
    if start.state is EventState.DELAYED:
        return EventFacts(start.state, due=start.due, found=start, is_next_flow=True)
    return EventFacts(EventState.READY, found=InspectedEvent(EventState.READY, start.message), is_next_flow=True)


def _was_requeued(broker: Broker, queue: str, event_id: str, stored: StoredOutcome) -> bool:
    """Returns whether a row still has the failure of an event that waits again where RabbitMQ does not show it."""
    if broker.shows_events or stored.outcome is not Outcome.FAILED:
        return False
    attempt = last_attempt(broker, queue, event_id)
    return attempt is not None and attempt.is_requeue and attempt.ended > stored.row.at


def _is_leftover(facts: EventFacts, stored: StoredOutcome | None) -> bool:
    """Returns whether the broker has only the timer of a dead flow's sleep, or a dead letter of an earlier event."""
    if stored is None or facts.found is None:
        return False
    if facts.state is EventState.DELAYED:
        return stored.row.state == FlowState.DEAD
    died = h.moment(facts.found.message.headers, h.DIED) or 0.0
    return facts.state is EventState.DEAD and stored.outcome is Outcome.SUCCEEDED and died < stored.row.at


def _in_consumer(broker: Broker, queue: str, event_id: str) -> EventFacts | None:
    """Returns the facts of an event that a consumer holds. Raises MissingQueue."""
    held = broker.look_in_hand(queue, event_id)
    if held is None:
        return None
    state = EventState.RUNNING if held.running else EventState.READY
    return EventFacts(state, attempt=held.attempt, error=held.error, progress=held.progress)


def _in_broker(broker: Broker, queue: str, event_id: str) -> EventFacts | None:
    """Returns what the broker knows. It asks a consumer only if one may hold the event."""
    event = broker.find(queue, event_id) if broker.shows_events else None
    if not broker.shows_events or (event is not None and event.state is EventState.IN_HAND):
        try:
            held = _in_consumer(broker, queue, event_id)
        except MissingQueue:
            return None
        if held is not None:
            return held
        event = broker.find(queue, event_id)  # Its consumer may have settled it meanwhile.
    if event is None:
        return None
    headers = event.message.headers
    attempts = h.number(headers, h.ATTEMPTS)
    if event.state is EventState.DEAD:
        return EventFacts(event.state, Outcome.FAILED, attempts, h.text(headers, h.REASON), found=event)
    state = EventState.RUNNING if event.state is EventState.IN_HAND else event.state
    due = event.due if state is EventState.DELAYED else None
    return EventFacts(state, None, attempts + 1, h.text(headers, h.LAST_ERROR), due, found=event)


def _from_row(broker: Broker, queue: str, event_id: str, stored: StoredOutcome) -> EventFacts | None:
    """Returns what an event's row says, or None for a running flow, which the broker knows better."""
    row = stored.row
    if row.state == FlowState.RUNNING:
        return None
    if row.state == FlowState.DEAD:
        return EventFacts(EventState.DEAD, Outcome.FAILED, error=stored_in(row).record.reason, stored=stored)
    if stored.is_flow and stored.outcome is Outcome.CANCELLED:
        drop = recorded_drop(broker, queue, event_id)
        if drop is not None:
            return EventFacts(EventState.UNKNOWN, Outcome.DROPPED, error=drop.error, stored=stored)
    if stored.outcome is not None:
        states = {Outcome.SUCCEEDED: EventState.DONE, Outcome.FAILED: EventState.DEAD}
        return EventFacts(
            states.get(stored.outcome, EventState.UNKNOWN), stored.outcome, error=stored.error, stored=stored
        )
    record = stored_in(row).record
    suspension = record.suspension
    if record.can_resume:
        return EventFacts(EventState.READY, stored=stored)
    if row.state == FlowState.SLEEPING:
        due = max(0.0, (suspension.until or 0.0) - current().clock())
        return EventFacts(EventState.DELAYED, due=due, stored=stored)
    facts = EventFacts(EventState.WAITING, stored=stored)
    reported = record.progress or Progress()
    if suspension.items > 1 and reported.done is None:
        done, failed = require_flow_rows(broker, queue).count_items(event_id, suspension.operation)
        facts.progress = Progress(done, suspension.items, reported.text, failed)
    return facts
