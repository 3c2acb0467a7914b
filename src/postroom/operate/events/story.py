"""Everything that is known about one event."""

import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from msgspec import Struct

from postroom.base.policy.report import Closure
from postroom.base.wire import headers as h
from postroom.base.wire.message import may_be_id, time_in_id
from postroom.base.wire.reserved_names import CELERY_RESULTS
from postroom.base.wire.states import EventState, Outcome
from postroom.base.wire.stream import is_stream
from postroom.brokers.base import Broker
from postroom.core.history.attempt import RecordedAttempt, deciding
from postroom.core.history.store import store_of
from postroom.errors import PostroomError
from postroom.extensions.locate import EventFacts, find_closure, locate
from postroom.extensions.results.outcomes import stored_outcome
from postroom.operate.queue_names import known_queues

from .abbreviations import abbreviates
from .hits import SearchHit, event_hit, finished_hit
from .query import SearchQuery, SearchResult
from .search import search_events
from .search_gaps import history_gaps, outbox_gaps
from .state_filter import SEARCH_STATES

MAX_ATTEMPTS: Final = 100
MAX_CHILDREN: Final = 50
"""How many of the events that it has published are listed, in each state."""

_DETAILS: Final = {Outcome.SUCCEEDED: "consumed", Outcome.FAILED: "buried"}


class EventStory(Struct):
    """One event. ``now`` says how it stands, and is None if that is not known. ``attempts`` are the latest recorded
    ones, oldest first. ``body`` is its payload and ``result`` what its handler has returned, if they are kept.
    ``parent`` is the queue and id of the event that has published it. ``gaps`` say what may be missing."""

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
    parent: tuple[str, str] = ("", "")
    children: SearchResult | None = None
    gaps: list[str] = []
    closure: Closure | None = None


def event_story(broker: Broker, queue: str, event: str, seconds: float) -> EventStory:
    """Returns what ``locate`` knows about the event with this whole id, with its attempts and the events that it has
    published. Takes about ``seconds`` at most. Raises BrokerError if the broker is unavailable."""
    story = EventStory(queue, event)
    if not event or not may_be_id(queue, event) or queue == CELERY_RESULTS or is_stream(queue):
        return story
    deadline = time.monotonic() + seconds
    facts = locate(broker, queue, event)
    story.outcome = facts.outcome
    story.closure = find_closure(broker, queue, event, facts)
    hits = _unfinished_hits(broker, story, facts, seconds / 4)
    _add_attempts(broker, story, facts, hits)
    if facts.stored is not None:
        story.is_flow |= facts.stored.is_flow
        if facts.state is EventState.DONE and facts.error:
            story.gaps.append(f"It has succeeded, but {facts.error}.")
        elif facts.state is EventState.DONE:
            story.result = facts.stored.row.body
    for hit in hits:
        story.published = hit.published or story.published
        story.parent = h.parent_of(hit.headers) if hit.headers else story.parent
    hits = [*(hits or _final_hits(story, facts)), *map(finished_hit, reversed(story.attempts))]
    story.body = next((hit.body for hit in hits if hit.body), None)
    story.fields = next((hit.fields for hit in hits if hit.fields), {})
    if not hits:
        story.gaps += outbox_gaps(queue)
        return story
    story.now = hits[0]
    seconds_left = min(seconds / 2, max(seconds / 4, deadline - time.monotonic()))
    story.children = search_events(broker, SearchQuery(parent=event), MAX_CHILDREN, seconds_left)
    if story.children.timed_out or not broker.shows_events:
        story.gaps.append("Jobs that it has enqueued may be missing from the list until they have run.")
    return story


def _unfinished_hits(broker: Broker, story: EventStory, facts: EventFacts, seconds: float) -> list[SearchHit]:
    """Returns the event as the broker has it. A search adds what ``locate`` does not read: the host and payload of an
    event in hand, the start of a flow, and RabbitMQ's first ready events."""
    is_flow = facts.stored is not None and facts.stored.is_flow
    found = facts.found
    if found is not None and found.state is not EventState.IN_HAND and not is_flow:
        return [event_hit(story.queue, found)]
    if facts.outcome is not None and not is_flow:
        return []
    states = tuple(state for state in SEARCH_STATES if state != "finished")
    result = search_events(broker, SearchQuery(queue=story.queue, states=states, event=story.id), 5, seconds)
    if result.hits or found is None:
        story.gaps += [] if result.hits else result.gaps
        return result.hits
    return [event_hit(story.queue, found)]


def _add_attempts(broker: Broker, story: EventStory, facts: EventFacts, hits: list[SearchHit]) -> None:
    try:
        attempts = store_of(broker).find(id=story.id, queues=[story.queue], limit=MAX_ATTEMPTS)
        published = [attempt.published for attempt in attempts if attempt.published]
        published += [hit.published for hit in hits if hit.published]
        since = time_in_id(story.id) or min(published, default=None)
        story.gaps += history_gaps(broker, [story.queue], since, knows_start=_knows_start(facts, attempts))
    except PostroomError as error:
        story.gaps.append(f"Its attempts could not be read from the history: {error}")
        return
    if len(attempts) == MAX_ATTEMPTS:
        story.gaps.append(f"Only the latest {MAX_ATTEMPTS} attempts are shown.")
    decisive = deciding(attempts)
    for attempt in reversed(attempts):
        # Both the caller and the consumer that has held the event may have recorded its cancellation.
        is_repeated = bool(story.attempts) and attempt.final == story.attempts[-1].final == Outcome.CANCELLED
        if is_repeated or (attempt.is_presumed and attempt is not decisive):
            continue
        story.attempts.append(attempt)
        story.is_flow |= bool(attempt.ending)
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
    decisive = deciding(story.attempts[::-1])
    if decisive is not None and decisive.final_outcome is facts.outcome:
        return [finished_hit(decisive)]
    ended = None if facts.stored is None else facts.stored.row.at
    hit = SearchHit(story.queue, story.id, "finished", ended, detail=_DETAILS.get(facts.outcome, "dropped"))
    hit.error = "" if facts.outcome is Outcome.SUCCEEDED else facts.error
    hit.is_cancelled = facts.outcome is Outcome.CANCELLED
    if decisive is not None:
        hit.name, hit.attempt = decisive.name, decisive.attempt
    return [hit]


def find_event_story(broker: Broker, queue: str, beginning: str, seconds: float) -> EventStory:
    """Returns the story of the event whose id is this text, or else begins with it. ``queue`` may be empty. Raises
    PostroomError if there are several."""
    queue, event = _resolve(broker, queue, beginning, seconds) or (queue, beginning)
    return event_story(broker, queue, event, seconds) if queue else _without_queue(broker, event)


def _without_queue(broker: Broker, event: str) -> EventStory:
    """Returns the story of an event that ``_resolve`` has not found, which has only gaps."""
    try:
        return EventStory("", event, gaps=history_gaps(broker, None, time_in_id(event)) + outbox_gaps())
    except PostroomError as error:
        return EventStory("", event, gaps=[f"It may have ended, but the history could not be read: {error}"])


def _resolve(broker: Broker, queue: str, beginning: str, seconds: float) -> tuple[str, str] | None:
    """Returns the queue and the whole id of the event whose id is this text, or else begins with it; None if there is
    none. An empty ``queue`` searches all. Raises PostroomError if there are several."""
    found = sorted(_by_index(broker, queue, beginning) or _by_search(broker, queue, beginning, seconds))
    if len(found) > 1:
        those = " and ".join(f"{event!r} of {queue}" for queue, event in found[:2])
        missing = "more of the id" if len({its for its, _ in found}) == 1 else "the queue and more of the id"
        raise PostroomError(f"several jobs match, {those} among them: give {missing}")
    return found[0] if found else None


def _by_index(broker: Broker, queue: str, event: str) -> set[tuple[str, str]]:
    """Returns ``(queue, event)`` for each queue that has this whole id, or nothing if the broker has no index."""
    queues = broker.queues_with(event) if event and may_be_id(queue, event) else None
    if queues is None:
        return set()
    with suppress(PostroomError):  # The story names this gap.
        attempts = store_of(broker).find(id=event, queues=[queue] if queue else None)
        queues += [attempt.queue for attempt in attempts]
    found = {(name, event) for name in queues if queue in ("", name)}
    return found or set(_kept(broker, [queue] if queue else known_queues(broker), event))


def _by_search(broker: Broker, queue: str, beginning: str, seconds: float) -> set[tuple[str, str]]:
    """Returns the queues and ids of the events whose id is this text, or else of those whose id begins with it."""
    query = SearchQuery(beginning, queue, readable=lambda _: False, any_prefix=True)
    hits = search_events(broker, query, 50, seconds).hits
    whole = {(hit.queue, hit.id) for hit in hits if hit.id == beginning}
    whole = whole or set(_kept(broker, [queue] if queue else known_queues(broker), beginning))
    return whole or {(hit.queue, hit.id) for hit in hits if abbreviates(beginning, hit.id)}


def _kept(broker: Broker, queues: list[str], event: str) -> Iterator[tuple[str, str]]:
    """Yields ``(queue, event)`` for each of these queues that keeps the event's outcome, which may outlast its
    attempts in the history. Stops silently at a PostroomError."""
    with suppress(PostroomError):
        for queue in queues:
            if may_be_id(queue, event) and stored_outcome(broker, queue, event) is not None:
                yield queue, event
