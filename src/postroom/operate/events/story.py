"""Everything that is known about one event."""

import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from msgspec import Struct

from postroom.base.wire import headers as h
from postroom.base.wire.message import Message, created, may_be_id
from postroom.base.wire.reserved_names import CELERY_RESULTS
from postroom.base.wire.states import EventState
from postroom.base.wire.stream import is_stream
from postroom.brokers.base import Broker
from postroom.brokers.interface.inspection import Browsed
from postroom.core.history.attempt import RecordedAttempt
from postroom.core.history.store import store_of
from postroom.errors import PostroomError
from postroom.extensions.results.discarded import is_noted, why_discarded
from postroom.extensions.results.outcomes import why_not_kept
from postroom.extensions.results.results import Row, results_beside
from postroom.extensions.results.states import ResultState
from postroom.operate.queue_names import known_queues

from .search import (
    SEARCH_STATES,
    SearchHit,
    SearchQuery,
    SearchResult,
    finished_hit,
    history_gaps,
    hit_of,
    outbox_gaps,
    search_events,
)

MAX_ATTEMPTS: Final = 100
MAX_CHILDREN: Final = 50
"""How many of the events that it has published are listed, in each state."""


class EventStory(Struct):
    """One event. ``now`` says how it stands, and is None if that is not known. ``attempts`` are the latest recorded
    ones, oldest first. ``body`` is its payload and ``result`` what its worker has returned, if they are kept.
    ``parent`` is the queue and id of the event that has published it. ``gaps`` say what may be missing."""

    queue: str
    id: str
    now: SearchHit | None = None
    is_flow: bool = False
    published: float | None = None
    body: bytes | None = None
    fields: dict[str, str] = {}
    result: bytes | None = None
    attempts: list[RecordedAttempt] = []
    parent: tuple[str, str] = ("", "")
    children: SearchResult | None = None
    gaps: list[str] = []


def event_story(broker: Broker, queue: str, event: str, seconds: float) -> EventStory:
    """Returns what the queue, the history and the results know about the event with this whole id, including the
    events that it has published. Takes about ``seconds`` at most. Raises BrokerError if the broker is unavailable."""
    its = EventStory(queue, event)
    if not event or not may_be_id(queue, event) or queue == CELERY_RESULTS or is_stream(queue):
        return its
    unfinished = tuple(state for state in SEARCH_STATES if state != "finished")
    until = time.monotonic() + seconds
    # In a long queue, asking the broker afterwards takes much of the time.
    found = search_events(broker, SearchQuery(queue=queue, states=unfinished, event=event), 5, seconds / 4)
    hits = found.hits + (_beyond_the_search(broker, queue, event) if found.timed_out and not found.hits else [])
    its.gaps = [] if hits else found.gaps
    try:
        its.attempts = store_of(broker).find(id=event, queues=[queue], limit=MAX_ATTEMPTS)[::-1]
        published = [each.published for each in its.attempts] + [hit.published for hit in hits if hit.published]
        its.gaps += history_gaps(broker, [queue], created(event) or min(published, default=None))
        if len(its.attempts) == MAX_ATTEMPTS:
            its.gaps.append(f"Only the latest {MAX_ATTEMPTS} attempts are shown.")
    except PostroomError as error:
        its.gaps.append(f"Its attempts could not be read from the history: {error}")
    try:
        stored = results_beside(broker, queue)
        if (row := stored and stored.one(event)) and row.state == ResultState.DONE:
            if why := why_not_kept(row):
                its.gaps.append(f"It has succeeded, but {why}.")
            else:
                its.result = row.body
            hits += [] if hits or its.attempts else [SearchHit(queue, event, "finished", row.at, detail="consumed")]
        if row and is_noted(row):
            hits = hits or _discarded(its, row)
        elif row and not why_not_kept(row):
            its.is_flow = bool(row.source or row.state not in list(ResultState))
    except PostroomError as error:
        its.gaps.append(f"Its result could not be read: {error}")
    for attempt in its.attempts:
        its.is_flow |= bool(attempt.ending)
        its.published, its.parent = attempt.published, (attempt.parent_queue, attempt.parent_id)
    for hit in hits:
        its.published = hit.published or its.published
        its.parent = h.parent_of(hit.headers) if hit.headers else its.parent
    hits += [finished_hit(each) for each in reversed(its.attempts)]
    its.now = hits[0] if hits else None
    its.body = next((hit.body for hit in hits if hit.body), None)
    its.fields = next((hit.fields for hit in hits if hit.fields), {})
    if its.now is None:
        its.gaps += outbox_gaps(queue)
    else:
        left = min(seconds / 2, max(seconds / 4, until - time.monotonic()))
        its.children = search_events(broker, SearchQuery(parent=event), MAX_CHILDREN, left)
        if its.children.timed_out or not broker.shows_events:
            its.gaps.append("Events that it has published may be missing from the list until they have run.")
    return its


def _discarded(its: EventStory, row: Row) -> list[SearchHit]:
    """Returns a ``dropped`` hit for an event whose row says that it was discarded. Returns no hit if its latest
    attempt was dropped too, or started later."""
    hit = SearchHit(its.queue, its.id, "finished", row.at, error=why_discarded(row), detail="dropped")
    for last in its.attempts[-1:]:
        if last.started > row.at or last.outcome == "dropped":
            return []
        hit.name, hit.attempt = last.name, last.attempt
    return [hit]


def find_event_story(broker: Broker, queue: str, beginning: str, seconds: float) -> EventStory:
    """Returns the story of the event whose id is this text, or else begins with it. ``queue`` may be empty. Raises
    PostroomError if there are several."""
    queue, event = _locate(broker, queue, beginning, seconds) or (queue, beginning)
    return event_story(broker, queue, event, seconds) if queue else _without_queue(broker, event)


def _without_queue(broker: Broker, event: str) -> EventStory:
    """Returns the story of an event that ``_locate`` has not found, which has only gaps."""
    try:
        return EventStory("", event, gaps=history_gaps(broker, None, created(event)) + outbox_gaps())
    except PostroomError as error:
        return EventStory("", event, gaps=[f"It may have ended, but the history could not be read: {error}"])


def _locate(broker: Broker, queue: str, beginning: str, seconds: float) -> tuple[str, str] | None:
    """Returns the queue and the whole id of the event whose id is this text, or else begins with it; None if there is
    none. An empty ``queue`` searches all. Raises PostroomError if there are several."""
    hits = search_events(
        broker, SearchQuery(beginning, queue, readable=lambda _: False, any_prefix=True), 50, seconds
    ).hits
    whole = {(hit.queue, hit.id) for hit in hits if hit.id == beginning}
    whole = whole or set(_kept(broker, [queue] if queue else known_queues(broker), beginning))
    found = sorted(whole or {(hit.queue, hit.id) for hit in hits if hit.id.startswith(beginning)})
    if len(found) > 1:
        those = " and ".join(f"{event!r} of {queue}" for queue, event in found[:2])
        missing = "more of the id" if len({its for its, _ in found}) == 1 else "the queue and more of the id"
        raise PostroomError(f"several events match, {those} among them: give {missing}")
    return found[0] if found else None


def _kept(broker: Broker, queues: list[str], event: str) -> Iterator[tuple[str, str]]:
    """Yields ``(queue, event)`` for each of these queues that keeps the event's result, or why it was discarded. Both
    may outlast its attempts in the history, and a cancelled event may have none. Stops silently at a
    PostroomError."""
    with suppress(PostroomError):
        for queue in queues:
            stored = results_beside(broker, queue) if may_be_id(queue, event) else None
            if stored and (row := stored.one(event)) and (row.state == ResultState.DONE or is_noted(row)):
                yield queue, event


def _beyond_the_search(broker: Broker, queue: str, event: str) -> list[SearchHit]:
    """Looks an event up by its id, for a queue that is too long to search, and returns its hit or an empty list. The
    payload of a ready event stays unknown."""
    found = broker.find(queue, event)
    if found is None:
        return []
    letter = broker.dead_letter(queue, event) if found.state is EventState.DEAD else None
    hit = hit_of(queue, Browsed(found.state, letter or Message(event, found.body, found.headers, 0.0), found.due))
    hit.at, hit.body = hit.at or None, hit.body or None
    return [hit]
