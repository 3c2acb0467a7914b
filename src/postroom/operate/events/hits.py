"""What a search returns for an event, a flow or a recorded attempt."""

import time
from typing import Final

from msgspec import Struct

from postroom.base.wire import headers as h
from postroom.base.wire.mail import MAIL_QUEUES, RECIPIENT, read_envelope, reply_in
from postroom.base.wire.message import Headers, Message
from postroom.base.wire.retries import awaits_retry
from postroom.base.wire.states import EventState, Outcome
from postroom.base.wire.tenants import tenant_of
from postroom.brokers.interface.inspection import InspectedEvent
from postroom.core.history.attempt import RecordedAttempt
from postroom.extensions.flows.searching import starting_event
from postroom.extensions.results.searched_rows import SearchedRow
from postroom.extensions.results.states import FlowState

from . import flows
from .contents import event_fingerprint
from .state_filter import ATTEMPT_OUTCOMES, HISTORY

_TIME_LABELS: Final[dict[str, str]] = {
    EventState.READY: "enqueued",
    EventState.DELAYED: "due",
    EventState.RUNNING: "started",
    EventState.DEAD: "died",
    HISTORY: "ended",
}


class SearchHit(Struct):
    """An event, a flow or an attempt that a search has found.

    Attributes:
        state: Where it was found, as one of ``SEARCH_STATES``.
        at: The Unix time that ``time_label`` names.
        body: The payload, or None if that is not known.
        detail: The outcome of an attempt, the state of a flow, or ``in hand`` for a prefetched event.
        fields: The searchable values that the history has kept, by path.
        seconds: The duration of an attempt.
        mark: The fingerprint by which a bulk action finds it again. It is empty if no action applies.
    """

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
    reply: str = ""
    """What the mail server has last answered, if the event is a mail."""
    tenant: str = ""

    @property
    def time_label(self) -> str:
        """The word that says what ``at`` is."""
        if self.state == HISTORY and self.detail not in ATTEMPT_OUTCOMES:  # Its event waits or runs again.
            return "changed"
        return _TIME_LABELS.get(self.state, "changed")


def event_hit(queue: str, event: InspectedEvent) -> SearchHit:
    """Returns the hit for an event in the broker. An event that a consumer holds is presumed to be running."""
    message = event.message
    headers = message.headers
    hit = SearchHit(
        queue=queue,
        id=message.id,
        state=event.state,
        at=message.published,
        name=h.name_of(headers),
        attempt=h.number(headers, h.ATTEMPTS) + 1,
        error=h.text(headers, h.LAST_ERROR),
        body=message.body,
        published=message.published,
        headers=headers,
        timer_of=flows.flow_id_of_timer(queue, message),
        step=h.step_of(headers),
        tenant=str(tenant_of(headers)),
    )
    if not hit.timer_of:  # Without its timer, a flow's wait would never time out.
        hit.mark = event_fingerprint(queue, message)
    if event.state is EventState.IN_HAND:
        hit.state = EventState.RUNNING
    elif event.state is EventState.DELAYED:
        hit.at = time.time() + event.due
        hit.failed = awaits_retry(message)
    elif event.state is EventState.DEAD:
        hit.at = h.moment(headers, h.DIED)
        hit.error = h.text(headers, h.REASON)
        hit.attempt = max(1, hit.attempt - 1)
        hit.host = h.text(headers, h.HOST)
    if queue in MAIL_QUEUES:
        hit.fields = {RECIPIENT: ", ".join(read_envelope(message.body).recipients)}
        hit.reply = reply_in(hit.error)
    return hit


def finished_hit(attempt: RecordedAttempt) -> SearchHit:
    """Returns the hit for an attempt in the history."""
    return SearchHit(
        queue=attempt.queue,
        id=attempt.id,
        state=HISTORY,
        at=attempt.ended,
        name=attempt.name,
        attempt=attempt.attempt,
        error=attempt.error,
        body=attempt.payload,
        detail=attempt.outcome,
        fields={path: ", ".join(values) for path, values in attempt.fields.items()},
        seconds=attempt.seconds,
        host=attempt.host,
        step=attempt.step,
        ending=attempt.ending,
        is_cancelled=attempt.final_outcome is Outcome.CANCELLED,
        reply=attempt.reply,
        tenant=str(attempt.tenant),
    )


def flow_fingerprint(flow: SearchedRow) -> bytes:
    """Returns the fingerprint of a flow that can be cancelled, or empty bytes if it has ended or is dead."""
    if not flow.is_unfinished_flow or flow.row.state == FlowState.DEAD:
        return b""
    event = starting_event(flow)
    published = 0.0 if event is None else event.published
    return event_fingerprint(flow.queue, Message(f"flow {flow.event}", b"", {}, published))
