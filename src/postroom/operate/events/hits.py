"""What a search returns for an event, a flow or a recorded attempt."""

import time

from msgspec import Struct

from postroom.base.wire import headers as h
from postroom.base.wire.message import Headers, Message
from postroom.base.wire.retries import awaits_retry
from postroom.base.wire.states import EventState, Outcome
from postroom.brokers.interface.inspection import InspectedEvent
from postroom.core.history.attempt import RecordedAttempt
from postroom.extensions.flows.searching import starting_event
from postroom.extensions.results.searched_rows import SearchedRow
from postroom.extensions.results.states import FlowState

from . import flows
from .contents import event_fingerprint


class SearchHit(Struct):
    """An event that was found. ``state`` is one of ``SEARCH_STATES``, and ``detail`` is a finished attempt's outcome
    or a flow's state. ``at`` is when it was published, is due, ended or was buried, in seconds since the epoch.
    ``body`` is None if the payload is not known. ``mark`` is its fingerprint, or empty if no action applies to it."""

    queue: str
    id: str
    state: str
    at: float | None
    name: str = ""
    attempt: int = 1
    error: str = ""
    body: bytes | None = None
    detail: str = ""
    fields: dict[str, str] = {}
    seconds: float | None = None
    host: str = ""
    published: float | None = None
    headers: Headers = {}
    mark: bytes = b""
    timer_of: str = ""
    """The id of the flow whose wait this event ends, if it is a timer."""
    failed: bool = False
    """Whether a delayed event has failed or was postponed. Otherwise it was published with a delay."""
    step: str = ""
    """The step of a flow in which the event has failed, or at which its attempt has ended."""
    ending: str = ""
    """How its flow has ended, if it has in this attempt."""
    is_cancelled: bool = False

    @property
    def time_label(self) -> str:
        """The word that says what ``at`` is."""
        words: dict[str, str] = {
            EventState.READY: "enqueued",
            EventState.DELAYED: "due",
            "finished": "ended",
            EventState.DEAD: "died",
        }
        return words.get(self.state, "started" if self.state == EventState.RUNNING else "changed")


def event_hit(queue: str, event: InspectedEvent) -> SearchHit:
    message, headers = event.message, event.message.headers
    state = EventState.RUNNING if event.state is EventState.IN_HAND else event.state
    hit = SearchHit(
        queue, message.id, state, message.published, h.name_of(headers), body=message.body, headers=headers
    )
    hit.attempt, hit.error = h.number(headers, h.ATTEMPTS) + 1, h.text(headers, h.LAST_ERROR)
    hit.published = message.published
    hit.step = h.step_of(headers)
    hit.timer_of = flows.flow_id_of_timer(queue, message)
    if not hit.timer_of:  # without its timer, a flow's wait would never time out
        hit.mark = event_fingerprint(queue, message)
    if event.state is EventState.DELAYED:
        hit.at, hit.failed = time.time() + event.due, awaits_retry(message)
    elif event.state is EventState.DEAD:
        hit.at, hit.error = h.moment(headers, h.DIED), h.text(headers, h.REASON)
        hit.attempt, hit.host = max(1, hit.attempt - 1), h.text(headers, h.HOST)
    return hit


def finished_hit(attempt: RecordedAttempt) -> SearchHit:
    hit = SearchHit(
        attempt.queue, attempt.id, "finished", attempt.ended, attempt.name, attempt.attempt, attempt.error
    )
    hit.body, hit.detail, hit.seconds, hit.host = attempt.payload, attempt.outcome, attempt.seconds, attempt.host
    hit.step, hit.ending = attempt.step, attempt.ending
    hit.is_cancelled = attempt.final == Outcome.CANCELLED
    hit.fields = {path: ", ".join(values) for path, values in attempt.fields.items()}
    return hit


def flow_fingerprint(kept: SearchedRow) -> bytes:
    """Returns the fingerprint of a flow that can be cancelled, or empty bytes if it has ended or is dead."""
    if not kept.is_unfinished_flow or kept.row.state == FlowState.DEAD:
        return b""
    started = starting_event(kept)
    return event_fingerprint(
        kept.queue, Message(f"flow {kept.event}", b"", {}, started.published if started else 0.0)
    )
