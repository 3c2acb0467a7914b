"""Everything that is known about one event."""

import time
from collections import Counter
from contextlib import suppress
from typing import Final

from msgspec import Struct

from postroom.base.policy.report import Closure, HeldEventReport
from postroom.base.wire import headers as h
from postroom.base.wire.event import Progress
from postroom.base.wire.flow_queues import QueueRole
from postroom.base.wire.message import may_be_id, time_in_id
from postroom.base.wire.reserved_names import CELERY_RESULTS
from postroom.base.wire.states import EventState, Outcome
from postroom.base.wire.stream import is_stream
from postroom.brokers.base import Broker
from postroom.brokers.interface.inspection import MissingQueue
from postroom.brokers.questions import DetailsQuestion
from postroom.core.history.attempt import LogLine, RecordedAttempt, deciding
from postroom.core.history.store import store_of
from postroom.core.queues.roles import role_of
from postroom.errors import PostroomError
from postroom.extensions.locate import EventFacts, find_closure, locate
from postroom.extensions.results.outcomes import stored_outcome
from postroom.extensions.tenant_ids import refuse_without_tenant
from postroom.operate.queue_names import known_queues

from .abbreviations import EventKey, resolve_id
from .calls import DisplayedCall, describe_call
from .dead import find_replacement
from .hits import SearchHit, event_hit, finished_hit
from .output import OutputTail, read_output
from .query import SearchQuery, SearchResult
from .recorded_tenant import recorded_tenant
from .search import search_events
from .search_gaps import describe_gaps, outbox_gaps
from .state_filter import HISTORY, SEARCH_STATES

MAX_ATTEMPTS: Final = 100
MAX_CHILDREN: Final = 50
"""How many of the events that it has published are listed, in each state."""
MAX_COPIES: Final = 5
"""How many events with the same id are read, in each state."""
MAX_CANDIDATES: Final = 50
"""How many events whose ids begin with a prefix are read, in each state."""

_ATTEMPT_OUTCOMES: Final = {Outcome.SUCCEEDED: "consumed", Outcome.FAILED: "buried"}


class EventStory(Struct):
    """The present state and the past of one event.

    Attributes:
        now: Its present state, or None if that is not known.
        body: Its payload, if that is kept.
        result: What its handler has returned, if that is kept.
        attempts: Its latest recorded attempts, oldest first.
        requeues: The times at which its dead letter was requeued.
        parent: The queue and the id of the event that has published it.
        children: The events that it has published.
        gaps: A sentence for each thing that may be missing.
        routine_gaps: Those of the ``gaps`` that nearly every event has.
        closure: The pause or the hold for which it waits.
        held: What the consumer that holds it has answered.
        progress: What it has reported, if it is running or is a flow.
        output: The end of its output.
        details_advice: How to have the history keep what the story lacks.
    """

    queue: str
    id: str
    now: SearchHit | None = None
    outcome: Outcome | None = None
    is_flow: bool = False
    published: float | None = None
    body: bytes | None = None
    fields: dict[str, str] = {}
    result: bytes | None = None
    attempts: list[RecordedAttempt] = []
    requeues: list[float] = []
    parent: EventKey = ("", "")
    children: SearchResult | None = None
    gaps: list[str] = []
    closure: Closure | None = None
    held: HeldEventReport | None = None
    progress: Progress | None = None
    output: OutputTail = OutputTail()
    details_advice: str = ""
    routine_gaps: set[str] = set()

    @property
    def unusual_gaps(self) -> list[str]:
        return [gap for gap in self.gaps if gap not in self.routine_gaps]

    @property
    def listed_attempts(self) -> list[RecordedAttempt]:
        """Its attempts without the records that its dead letter was dropped, or replaced by an edited job."""
        attempts = self.attempts[:-1] if find_replacement(self.attempts) else self.attempts
        return [attempt for attempt in attempts if not attempt.is_letter_drop]

    @property
    def named_attempts(self) -> list[tuple[str, RecordedAttempt]]:
        """Its ``listed_attempts``, each after a name such as ``attempt 1 after the requeue``. The number alone may
        repeat: it begins anew after a requeue and whenever a flow resumes, and does not count an interruption."""
        repeats: Counter[tuple[str, str]] = Counter()
        named_attempts = []
        for attempt in self.listed_attempts:
            name = f"attempt {attempt.attempt}"
            if requeue_count := sum(requeued_at < attempt.ended for requeued_at in self.requeues):
                name += " after the requeue" if len(self.requeues) == 1 else f" after requeue {requeue_count}"
            repeats[name, attempt.step] += 1
            if repeats[name, attempt.step] > 1:
                name += f", run {repeats[name, attempt.step]}"
            named_attempts.append((name, attempt))
        return named_attempts

    @property
    def running_log(self) -> list[LogLine]:
        """The latest lines of the running attempt, if they are kept."""
        return [] if self.held is None else [LogLine(*line) for line in self.held.log]

    @property
    def displayed_body(self) -> bytes | None:
        """Its payload or, where the broker does not show that, the beginning that its consumer has reported."""
        if self.body is None and self.held is not None and self.held.payload:
            return self.held.payload.encode()
        return self.body

    def describe_call(self, *, with_payload: bool) -> DisplayedCall:
        name = ""
        if self.now is not None:
            name = self.now.name
            if role_of(self.queue) is QueueRole.STEPS:
                name = name or self.now.step
        return describe_call(self.queue, name, self.displayed_body, with_payload=with_payload, fields=self.fields)


def may_be_event(queue: str, event_id: str) -> bool:
    """Returns whether an event can have this queue and this id."""
    return bool(event_id) and may_be_id(queue, event_id) and queue != CELERY_RESULTS and not is_stream(queue)


def event_story(
    broker: Broker, queue: str, event_id: str, seconds: float, *, children: SearchResult | None = None
) -> EventStory:
    """Returns what ``locate`` knows about the event with this whole id, with its attempts and the events that it has
    published. Takes about ``seconds`` at most. Raises BrokerError if the broker is unavailable.

    The search for those events reads all queues. ``children`` replaces it as long as the event has not ended."""
    story = EventStory(queue, event_id)
    if not may_be_event(queue, event_id):
        return story
    deadline = time.monotonic() + seconds
    facts = locate(broker, queue, event_id)
    story.outcome = facts.outcome
    story.closure = find_closure(broker, queue, event_id, facts)
    if facts.found is None and facts.state in (EventState.READY, EventState.RUNNING):
        story.held = ask_for_details(broker, queue, event_id)
    story.progress = (story.held and story.held.progress) or facts.progress
    story.output = read_output(broker, queue, event_id, story.output)
    hits = _unfinished_hits(broker, story, facts, seconds / 4)
    _add_attempts(broker, story, facts, hits)
    _add_result(story, facts)
    for hit in hits:
        if hit.published:
            story.published = hit.published
        if hit.headers:
            story.parent = h.parent_of(hit.headers)
    if not hits:
        hits = _final_hits(story, facts)
    hits += [finished_hit(attempt) for attempt in reversed(story.attempts)]
    story.body = next((hit.body for hit in hits if hit.body), None)
    story.fields = next((hit.fields for hit in hits if hit.fields), {})
    if not hits:
        story.gaps += outbox_gaps(queue)
        return story
    story.now = hits[0]
    if story.now.state == HISTORY and not story.now.tenant:
        story.now.tenant = recorded_tenant(broker, queue, event_id)
    if children is None or facts.outcome is not None:
        # The search for children gets the remaining time, but between a quarter and a half of the whole.
        seconds_left = min(seconds / 2, max(seconds / 4, deadline - time.monotonic()))
        children = search_events(broker, SearchQuery(parent=event_id), MAX_CHILDREN, seconds_left)
    story.children = children
    if story.children.timed_out or not broker.shows_events:
        story.gaps.append("Jobs that this job has enqueued may be missing from the list until they have run.")
        story.routine_gaps.add(story.gaps[-1])
    return story


def ask_for_details(broker: Broker, queue: str, event_id: str) -> HeldEventReport | None:
    """Returns the answer of the consumer that holds an event, or None if none reports it. Raises BrokerError."""
    try:
        return broker.first_answer(DetailsQuestion(queue, event_id), HeldEventReport)
    except MissingQueue:
        return None


def _add_result(story: EventStory, facts: EventFacts) -> None:
    if facts.stored is None:
        return
    if facts.stored.is_flow:
        story.is_flow = True
    if facts.state is not EventState.DONE:
        return
    if facts.error:
        story.gaps.append(f"The job has succeeded, but {facts.error}.")
    else:
        story.result = facts.stored.row.body


def _unfinished_hits(broker: Broker, story: EventStory, facts: EventFacts, seconds: float) -> list[SearchHit]:
    """Returns the event as the broker has it. A search adds what ``locate`` does not read: the start of a flow,
    and RabbitMQ's first ready events."""
    if story.held is not None:
        return [_held_hit(broker, story, story.held)]
    is_flow = facts.stored is not None and facts.stored.is_flow
    event = facts.found
    if event is not None and event.state is not EventState.IN_HAND and not is_flow:
        return [event_hit(story.queue, event)]
    # RabbitMQ finds no ready event by its id, and an id that the application has chosen may be in use again.
    may_wait_again = not broker.shows_events and time_in_id(story.id) is None
    if facts.outcome is not None and not is_flow and not may_wait_again:
        return []
    states = tuple(state for state in SEARCH_STATES if state != HISTORY)
    result = search_events(broker, SearchQuery(queue=story.queue, states=states, event=story.id), MAX_COPIES, seconds)
    if facts.outcome is not None and not is_flow:
        return _newer_than_ending(broker, story, facts, result.hits)
    if result.hits:
        return result.hits
    if event is None:
        story.gaps += result.gaps
        return []
    return [event_hit(story.queue, event)]


def _newer_than_ending(
    broker: Broker, story: EventStory, facts: EventFacts, hits: list[SearchHit]
) -> list[SearchHit]:
    """Returns the hits that were published after an event with their id had ended, and then withdraws that outcome.
    An older one is a cancelled event that no consumer has deleted yet."""
    ended_at = 0.0 if facts.stored is None else facts.stored.row.at
    with suppress(PostroomError):  # The story names this gap.
        if hits and (attempt := store_of(broker).last_attempt(story.queue, story.id)):
            ended_at = max(ended_at, attempt.ended)
    newer_hits = [hit for hit in hits if (hit.published or 0.0) > ended_at]
    if newer_hits:
        story.outcome = None
    return newer_hits


def _held_hit(broker: Broker, story: EventStory, held: HeldEventReport) -> SearchHit:
    event = broker.find(story.queue, story.id) if broker.shows_events else None
    if event is not None and event.state is EventState.IN_HAND:
        hit = event_hit(story.queue, event)
    else:
        hit = SearchHit(story.queue, story.id, EventState.RUNNING, None, held.name, held.attempt, held.error)
        hit.tenant = held.tenant
    if held.running:
        hit.at = None if held.execution is None else time.time() - held.execution.seconds
        hit.host = held.consumer
        hit.mark = b""
    else:
        hit.state = EventState.READY
        hit.detail = EventState.IN_HAND
    return hit


def _add_attempts(broker: Broker, story: EventStory, facts: EventFacts, hits: list[SearchHit]) -> None:
    try:
        store = store_of(broker)
        story.details_advice = store.explain_missing_details()
        attempts = store.find(id=story.id, queues=[story.queue], limit=MAX_ATTEMPTS)
        publish_times = [attempt.published for attempt in attempts if attempt.published]
        publish_times += [hit.published for hit in hits if hit.published]
        since = time_in_id(story.id) or min(publish_times, default=None)
        gaps = store.gaps([story.queue], since or 0.0)
    except PostroomError as error:
        story.gaps.append(f"The job's attempts could not be read from the history: {error}")
        return
    if _knows_start(facts, attempts):
        gaps = [gap for gap in gaps if gap.kind != "before"]
    story.gaps += describe_gaps(gaps)
    story.routine_gaps.update(describe_gaps([gap for gap in gaps if gap.kind == "pending"]))
    if len(attempts) == MAX_ATTEMPTS:
        story.gaps.append(f"Only the latest {MAX_ATTEMPTS} attempts are shown.")
    final_attempt = deciding(attempts)
    if final_attempt is not None and final_attempt.is_requeue and facts.outcome is None and not hits:
        hits.append(finished_hit(final_attempt))  # It is out of sight, or its end is not recorded yet.
    story.requeues = [attempt.ended for attempt in attempts if attempt.is_requeue]
    for attempt in reversed(attempts):
        # Both the caller and the consumer that has held the event may have recorded its cancellation.
        is_repeated = bool(story.attempts) and attempt.final == story.attempts[-1].final == Outcome.CANCELLED
        if is_repeated or attempt.is_requeue or (attempt.is_presumed and attempt is not final_attempt):
            continue
        story.attempts.append(attempt)
        if attempt.ending:
            story.is_flow = True
        story.published = attempt.published or story.published
        story.parent = attempt.parent_queue, attempt.parent_id


def _knows_start(facts: EventFacts, attempts: list[RecordedAttempt]) -> bool:
    """Returns whether the event's first attempt is recorded or still to come. ``attempts`` are latest first. A flow
    counts its attempts again whenever it resumes, so its start is not recognised."""
    if facts.stored is not None and facts.stored.is_flow:
        return False
    if attempts:
        return attempts[-1].attempt == 1
    return facts.attempt == 1 and facts.state in (EventState.READY, EventState.DELAYED, EventState.RUNNING)


def _final_hits(story: EventStory, facts: EventFacts) -> list[SearchHit]:
    """Returns the attempt with which the event has ended. If the history lacks it, its row stands in."""
    if facts.outcome is None:
        return []
    final_attempt = deciding(story.attempts[::-1])
    if final_attempt is not None and final_attempt.final_outcome is facts.outcome:
        return [finished_hit(final_attempt)]
    ended_at = None if facts.stored is None else facts.stored.row.at
    hit = SearchHit(story.queue, story.id, HISTORY, ended_at, detail=_ATTEMPT_OUTCOMES.get(facts.outcome, "dropped"))
    if facts.outcome is not Outcome.SUCCEEDED:
        hit.error = facts.error
    hit.is_cancelled = facts.outcome is Outcome.CANCELLED
    if final_attempt is not None:
        hit.name = final_attempt.name
        hit.attempt = final_attempt.attempt
    return [hit]


def find_event_story(broker: Broker, queue: str, prefix: str, seconds: float) -> EventStory:
    """Returns the story of the event whose id is this text, or else begins with it. ``queue`` may be empty. Raises
    PostroomError if there are several, or if the text leaves out the tenant."""
    candidates = _find_by_index(broker, queue, prefix) or _find_by_search(broker, queue, prefix, seconds)
    key = resolve_id(broker, prefix, candidates)
    if key is not None:
        queue, event_id = key
        return event_story(broker, queue, event_id, seconds)
    if queue:
        story = event_story(broker, queue, prefix, seconds)
        refuse_missing_tenant(broker, story)
        return story
    return _story_of_unknown_event(broker, prefix)


def refuse_missing_tenant(broker: Broker, story: EventStory) -> None:
    """Raises PostroomError if the story has found no event, and tenants have its id."""
    if story.now is None and may_be_event(story.queue, story.id):
        refuse_without_tenant(broker, story.queue, story.id)


def _story_of_unknown_event(broker: Broker, event_id: str) -> EventStory:
    """Returns the story of an event that was not found, which has only gaps."""
    try:
        gaps = store_of(broker).gaps(None, time_in_id(event_id) or 0.0)
        return EventStory("", event_id, gaps=describe_gaps(gaps) + outbox_gaps())
    except PostroomError as error:
        return EventStory("", event_id, gaps=[f"The job may have ended, but the history could not be read: {error}"])


def _find_by_index(broker: Broker, queue: str, event_id: str) -> set[EventKey]:
    """Returns ``(queue, event)`` for each queue that has this whole id, or nothing if the broker has no index."""
    if not event_id or not may_be_id(queue, event_id):
        return set()
    queues = broker.queues_with(event_id)
    if queues is None:
        return set()
    with suppress(PostroomError):  # The story names this gap.
        attempts = store_of(broker).find(id=event_id, queues=[queue] if queue else None)
        queues += [attempt.queue for attempt in attempts]
    keys = {(name, event_id) for name in queues if queue in ("", name)}
    return keys or _find_by_stored_outcome(broker, queue, event_id)


def _find_by_search(broker: Broker, queue: str, prefix: str, seconds: float) -> set[EventKey]:
    """Returns the queues and ids of the events whose id is this text or begins with it."""
    query = SearchQuery(prefix, queue, readable=lambda _: False, any_prefix=True)
    hits = search_events(broker, query, MAX_CANDIDATES, seconds).hits
    keys = {(hit.queue, hit.id) for hit in hits}
    if any(hit.id == prefix for hit in hits):
        return keys
    return keys | _find_by_stored_outcome(broker, queue, prefix)


def _find_by_stored_outcome(broker: Broker, queue: str, event_id: str) -> set[EventKey]:
    """Returns the keys under which the event's outcome is stored, which may outlast its attempts in the history. An
    empty ``queue`` stands for all. Stops silently if an outcome cannot be read."""
    queues = [queue] if queue else known_queues(broker)
    keys = set()
    with suppress(PostroomError):
        for name in queues:
            if may_be_id(name, event_id) and stored_outcome(broker, name, event_id) is not None:
                keys.add((name, event_id))
    return keys
