"""Keeps the story of an event up to date, without reading any queue while the event stays where it is."""

import threading
import time
from typing import Final

from msgspec import structs

from postroom.base.policy.report import HeldEventReport
from postroom.base.wire.states import EventState
from postroom.brokers.base import Broker
from postroom.core.history.store import last_attempt
from postroom.extensions.locate import EventFacts, find_closure
from postroom.extensions.results.outcomes import stored_outcome

from .output import read_output
from .state_filter import HISTORY
from .story import EventStory, ask_for_details, event_story, may_be_event

MAX_AGE: Final = 300.0
"""Seconds after which a story is read again anyway, because RabbitMQ does not show every change."""
HISTORY_DELAY: Final = 10.0
"""Seconds in which an event that has left the broker is expected in the history."""


class StoryFollower:
    """Follows one event. ``seconds`` is as for ``event_story``. Its methods raise BrokerError."""

    def __init__(self, broker: Broker, queue: str, event_id: str, seconds: float) -> None:
        self._broker = broker
        self._queue = queue
        self._id = event_id
        self._seconds = seconds
        self._lock = threading.Lock()
        self._story = EventStory(queue, event_id)
        self._position: object = None
        self._expires_at = 0.0
        self._seen_at = 0.0  # when the event's state was last known

    def read(self) -> EventStory:
        """Returns the whole story anew."""
        with self._lock:
            self._story = EventStory(self._queue, self._id)
            self._expires_at = self._seen_at = 0.0
        return self.update()

    def update(self) -> EventStory:
        """Returns the story with the present progress, log and output. It reads the rest if the event has moved."""
        if not may_be_event(self._queue, self._id):
            return self._story
        with self._lock:
            held = ask_for_details(self._broker, self._queue, self._id)
            position = self._find_position(held)
            if position == self._position and time.time() < self._expires_at:
                self._story = self._with_news(held)
            else:
                story = event_story(self._broker, self._queue, self._id, self._seconds, children=self._story.children)
                if _is_missing(story) and time.time() < self._seen_at + HISTORY_DELAY:
                    return self._story
                self._story = story
                self._position = position
                self._expires_at = _expiry(story)
            if not _is_missing(self._story):
                self._seen_at = time.time()
            return self._story

    def _find_position(self, held: HeldEventReport | None) -> object:
        """Returns a value that changes when the event moves. It needs only lookups by id."""
        broker = self._broker
        event = broker.find(self._queue, self._id) if broker.shows_events else None
        return (
            held and (held.consumer, held.attempt, held.running),
            event and (event.state, event.message),
            stored_outcome(broker, self._queue, self._id),
            last_attempt(broker, self._queue, self._id),
        )

    def _with_news(self, held: HeldEventReport | None) -> EventStory:
        output = read_output(self._broker, self._queue, self._id, self._story.output)
        story = structs.replace(self._story, held=held, output=output)
        hit = story.now
        if hit is not None and hit.state in (EventState.READY, EventState.DELAYED):
            facts = EventFacts(EventState(hit.state), due=max(0.0, (hit.at or 0.0) - time.time()))
            story.closure = find_closure(self._broker, self._queue, self._id, facts)
        return story


def _is_missing(story: EventStory) -> bool:
    """Returns whether neither the broker has the event, nor any store its end."""
    return story.outcome is None and (story.now is None or story.now.state == HISTORY)


def _expiry(story: EventStory) -> float:
    """Returns when a story that was read just now is out of date at the latest."""
    now = time.time()
    hit = story.now
    if hit is not None and hit.state == EventState.DELAYED and hit.at is not None and hit.at > now:
        return min(hit.at, now + MAX_AGE)
    return now + MAX_AGE
