"""Tracks the events that the broker has delivered to this consumer and that are not settled yet.

Each event has a delivery, by which the broker knows it. If the connection is lost, the deliveries become invalid and
the broker redelivers the events:

- A waiting event is forgotten, and arrives as if it were new.
- A running event keeps running. Its record gets the new delivery, and its outcome settles that delivery.
- An event that finished meanwhile, or whose acknowledgement may have been lost, is settled as soon as it arrives.
  It does not run again.

If the broker's database has crashed or failed over meanwhile, the handlers' own writes may be gone. Then no outcome
of an earlier run counts, and each event that arrives runs again.
"""

import enum
import math
from collections import OrderedDict, deque
from collections.abc import Container, Iterable
from typing import Final

from msgspec import Struct, structs

from postroom.base.policy.blame import Crash
from postroom.base.policy.key_rules import UniqueKey, unique_key
from postroom.base.policy.verdict import AckVerdict, RescheduleVerdict, Verdict
from postroom.base.wire import headers as h
from postroom.base.wire.event import Progress
from postroom.base.wire.message import Headers
from postroom.base.wire.step_key import item_prefix_of
from postroom.brokers.session import Delivery

MAX_REMEMBERED: Final = 10_000

# These are plain tuples, because an identity is built for every acknowledged event.
RedeliveryKey = tuple[str, str, int, str]
"""An event's queue, id, generation and continuation token."""
EventIdentity = tuple[str, str, int, str, float]
"""The items of an event's ``RedeliveryKey``, followed by the time at which it was published."""


class InFlightState(enum.Enum):
    """The state of a delivered event within this consumer::

        delivered ──► WAITING ──── sent to an executor ────► RUNNING
                      │ ▲ ▲                                   │ │
                      │ │ └── recalled, or its executor died ─┘ │ outcome, or
                      │ │                                       │ blamed for a crash
                      │ └──── ordered event is retried ───┐     ▼
                      └── cancelled, postponed, too large ┴─► SETTLED ──► acknowledged, rescheduled or buried

    A waiting event also leaves when it is returned to the broker. A successful one is normally acknowledged straight
    from RUNNING.
    """

    WAITING = "waiting"  # for an executor, or behind an event of the same key
    RUNNING = "running"  # an executor holds it
    SETTLED = "settled"  # its verdict is being carried out, or will be when the event is redelivered


class PendingCancellation(Struct, frozen=True, gc=False):
    """A request to cancel an event, made ``at`` this monotonic time. With ``bury``, it becomes a dead letter."""

    at: float
    bury: bool


class InFlightEvent(Struct, eq=False, gc=False):
    """The consumer's record of one delivered event. Only its methods change it, or its ``delivery``."""

    delivery: Delivery
    state: InFlightState = InFlightState.WAITING
    is_delivery_valid: bool = True  # false from a lost connection until the redelivery
    verdict: Verdict | None = None
    cancelled: PendingCancellation | None = None  # set if it was cancelled while an executor held it
    unique: UniqueKey | None = None  # its key in a queue with ``unique_by``
    progress: Progress | None = None
    is_start_recorded: bool = False  # the broker may have recorded its start
    keeps_place: bool = False  # it is rescheduled only to remove that record, or to add its cost
    is_start_noted: bool = False  # a note at the broker casts suspicion on it if this consumer dies
    is_outcome_stale: bool = False  # its run began before the database was rewound, so the outcome does not count
    cut_off_after: float | None = None  # its run time when a shutdown interrupted it
    crash: Crash | None = None  # set while it is a suspect because its executor died in this consumer
    stop_at: float = math.inf  # unless it is redelivered, its executor is killed then, before its key moves on

    # Its state

    def start(self) -> None:
        """Marks the event as running, and forgets what an earlier run has left."""
        self.state = InFlightState.RUNNING
        self.progress = None
        self.is_outcome_stale = False

    def wait_again(self) -> None:
        self.state = InFlightState.WAITING

    def wait_for_retry(self, headers: Headers) -> None:
        """Turns the event into its own retry, which has these headers and has never been redelivered."""
        self.delivery.message = structs.replace(self.delivery.message, headers=headers)
        self.delivery.returns = 0
        self.state = InFlightState.WAITING
        self.is_start_noted = False

    def settle(self, verdict: Verdict) -> None:
        self.state = InFlightState.SETTLED
        self.verdict = verdict

    def withhold_verdict(self) -> None:
        """Leaves a settled event without a verdict until the next ``settle``, so that nobody carries one out."""
        self.verdict = None

    def keep_place(self) -> None:
        """Has the broker put the event back where it was when it is rescheduled, and not at the end of its queue."""
        self.keeps_place = True

    # Its run

    def note_start_recorded(self) -> None:
        self.is_start_recorded = True

    def note_suspicious_start(self) -> None:
        self.is_start_noted = True

    def note_progress(self, progress: Progress) -> None:
        self.progress = progress

    def cancel(self, cancellation: PendingCancellation) -> None:
        """Cancels an event that an executor holds. Only the first cancellation counts."""
        if self.cancelled is None:
            self.cancelled = cancellation

    def note_cut_off(self, run_time: float) -> None:
        self.cut_off_after = run_time

    def suspect_of(self, crash: Crash) -> None:
        self.crash = crash

    def forget_crash(self) -> None:
        self.crash = None

    # Its delivery

    def replace_headers(self, headers: Headers) -> None:
        self.delivery.message.headers = headers

    def add_headers(self, headers: Headers) -> None:
        self.replace_headers(self.delivery.message.headers | headers)

    def read_unique_key(self) -> None:
        """Keeps the key of ``unique_by`` in ``unique``, because it is compared with that of each later event."""
        self.unique = unique_key(self.delivery.message.headers)

    def refund_rate(self) -> None:
        """Has the broker count no start against the queue's rate for this delivery, unless ``use_rate`` follows."""
        self.delivery.is_unstarted = True

    def use_rate(self) -> None:
        self.delivery.is_unstarted = False

    def lose_delivery(self) -> None:
        self.is_delivery_valid = False

    def must_stop_by(self, moment: float) -> None:
        self.stop_at = moment

    def note_database_reset(self) -> None:
        self.is_outcome_stale = True

    def reattach(self, delivery: Delivery) -> None:
        """Gives a redelivered event its new delivery."""
        if not self.is_outcome_stale:
            # The broker may not have stored the latest changes, such as a counted crash.
            delivery.message.headers = delivery.message.headers | self.delivery.message.headers
        self.delivery = delivery
        self.is_delivery_valid = True
        self.stop_at = math.inf


class DetachedEvent(Struct, frozen=True):
    """An event that has started in this consumer, and whose delivery has become invalid since.

    Attributes:
        verdict: What should happen to the event, or None while it runs.
        returns: How often the broker had redelivered it before this consumer got it.
    """

    verdict: Verdict | None
    returns: int


class _ReleasedEvent(Struct, frozen=True):
    """What is kept of an event that has no outcome, although the broker may have recorded its start."""

    returns: int
    headers: Headers


class InFlightEvents:
    """The records of all events in flight, and of the latest 10,000 that await redelivery after a lost connection.
    Older ones are forgotten, and may run twice."""

    def __init__(self) -> None:
        self._events: dict[InFlightEvent, None] = {}  # a set in the order of delivery
        self._awaiting_redelivery: OrderedDict[EventIdentity, InFlightEvent] = OrderedDict()
        # The latest acknowledgements. A lost connection puts them in doubt, because the broker may lack them.
        self._acknowledged: deque[EventIdentity] = deque(maxlen=MAX_REMEMBERED)
        self._in_doubt: set[EventIdentity] = set()
        self._own_returns: OrderedDict[RedeliveryKey, int] = OrderedDict()
        self._released: OrderedDict[EventIdentity, _ReleasedEvent] = OrderedDict()
        self._abandoned_steps: OrderedDict[tuple[str, str], None] = OrderedDict()  # queues with item prefixes
        self.rewound = False
        """Whether the broker's database has ever been rewound, so that some outcomes may be stale."""

    def register(self, delivery: Delivery) -> InFlightEvent:
        """Returns the record for a delivery: the existing one of a redelivered event, a settled one if the event's
        acknowledgement was lost, or else a new one."""
        if (delivery.returns or self.rewound) and self._awaiting_redelivery:
            identity = identify_event(delivery)
            event = self._awaiting_redelivery.get(identity)
            # A rewound database has not counted the return of an event.
            if event is not None and (delivery.returns or event.is_outcome_stale):
                del self._awaiting_redelivery[identity]
                event.reattach(delivery)
                self._events[event] = None
                return event
        if delivery.returns and self._in_doubt:
            identity = identify_event(delivery)
            if identity in self._in_doubt:
                self._in_doubt.discard(identity)
                return InFlightEvent(delivery, InFlightState.SETTLED, verdict=AckVerdict())
        event = InFlightEvent(delivery)
        self._events[event] = None
        return event

    def in_queue(self, queue: str) -> list[InFlightEvent]:
        return [event for event in self._events if event.delivery.queue == queue]

    def abandon_step(self, queue: str, prefix: str) -> list[InFlightEvent]:
        """Remembers that a flow no longer waits for the items with this prefix, and returns those in flight."""
        self._abandoned_steps[queue, prefix] = None
        if len(self._abandoned_steps) > MAX_REMEMBERED:
            self._abandoned_steps.popitem(last=False)
        return [event for event in self.in_queue(queue) if self.is_abandoned(event)]

    def is_abandoned(self, event: InFlightEvent) -> bool:
        """Returns whether the event is an item of a step that was passed to ``abandon_step``."""
        if not self._abandoned_steps:
            return False
        message = event.delivery.message
        step = event.delivery.queue, item_prefix_of(message)
        return step in self._abandoned_steps and h.BURYING not in message.headers

    def ids_in(self, queue: str) -> list[str]:
        return [event.delivery.message.id for event in self.in_queue(queue)]

    def remove(self, events: Iterable[InFlightEvent]) -> None:
        """Forgets events that were settled or returned to the broker."""
        for event in events:
            self._events.pop(event, None)

    def note_acknowledged(self, deliveries: list[Delivery]) -> None:
        """Remembers that these deliveries were acknowledged, in case the acknowledgement is lost."""
        self._acknowledged.extend(map(identify_event, deliveries))

    def take_back(self, queue: str | None = None) -> None:
        """Invalidates the deliveries of one queue, or of all, after its channel or the connection was lost. Forgets
        the waiting events, and remembers the others for their redelivery."""
        if len(self._in_doubt) > MAX_REMEMBERED:
            self._in_doubt.clear()
        self._in_doubt.update(self._acknowledged)
        events = [event for event in self._events if event.is_delivery_valid]
        if queue is not None:
            events = [event for event in events if event.delivery.queue == queue]
        else:  # A failover may have undone a cancellation, and the flow would then wait for its items.
            self._abandoned_steps.clear()
        for event in events:
            event.lose_delivery()
            self.count_return(event.delivery)
            if event.state is InFlightState.WAITING:
                self.release(event)
            else:
                self.remember(event)

    def release(self, event: InFlightEvent) -> None:
        """Forgets an event that has no outcome and no valid delivery. If its start may have been recorded, it counts
        as a ``DetachedEvent`` with the verdict to deliver it again."""
        self.forget(event)
        if event.is_start_recorded:
            delivery = event.delivery
            self._released[identify_event(delivery)] = _ReleasedEvent(delivery.returns, delivery.message.headers)
            if len(self._released) > MAX_REMEMBERED:
                self._released.popitem(last=False)

    def find_detached(self, queues: Container[str]) -> dict[EventIdentity, DetachedEvent]:
        """Returns the events of these queues that another consumer may have received after their start here."""
        events = {}
        for identity, released_event in self._released.items():
            verdict = RescheduleVerdict(released_event.headers, 0.0)
            events[identity] = DetachedEvent(verdict, released_event.returns)
        for identity, event in self._awaiting_redelivery.items():
            events[identity] = DetachedEvent(event.verdict, event.delivery.returns)
        events |= dict.fromkeys(self._in_doubt, DetachedEvent(AckVerdict(), returns=0))
        return {identity: event for identity, event in events.items() if _get_queue_name(identity) in queues}

    def running(self) -> list[InFlightEvent]:
        return [event for event in self._events if event.state is InFlightState.RUNNING]

    def rewind(self) -> None:
        """Forgets all outcomes, and marks the runs that are under way as stale. Called while no delivery is held."""
        self._acknowledged.clear()
        self._in_doubt.clear()
        self.rewound = True
        for event in (*self._events, *self._awaiting_redelivery.values()):
            event.note_database_reset()
        running_events = {
            identity: event
            for identity, event in self._awaiting_redelivery.items()
            if event.state is InFlightState.RUNNING
        }
        self._awaiting_redelivery = OrderedDict(running_events)

    def remember(self, event: InFlightEvent) -> None:
        """Keeps the event's record until the broker redelivers the event. A settled event whose outcome is stale is
        forgotten instead."""
        if event.state is InFlightState.SETTLED:
            if event.is_outcome_stale:
                self.forget(event)
                return
            self._events.pop(event, None)
        self._awaiting_redelivery[identify_event(event.delivery)] = event
        if len(self._awaiting_redelivery) > MAX_REMEMBERED:
            self._awaiting_redelivery.popitem(last=False)

    def forget(self, event: InFlightEvent) -> None:
        """Deletes the event's record. If the broker redelivers the event, it counts as new."""
        self._events.pop(event, None)
        if not event.is_delivery_valid:
            self._awaiting_redelivery.pop(identify_event(event.delivery), None)

    def count_return(self, delivery: Delivery) -> None:
        """Counts a redelivery that this consumer caused by losing its connection."""
        key = _make_redelivery_key(delivery)
        self._own_returns[key] = self._own_returns.pop(key, 0) + 1
        if len(self._own_returns) > MAX_REMEMBERED:
            self._own_returns.popitem(last=False)

    def returns_by_others(self, delivery: Delivery) -> int:
        """Returns how many redeliveries of the event other consumers have caused."""
        if delivery.returns == 0:
            return 0
        return max(0, delivery.returns - self._own_returns.get(_make_redelivery_key(delivery), 0))


def identify_event(delivery: Delivery) -> EventIdentity:
    """Returns an identity that survives redelivery, and differs for two events that were published with one id."""
    message = delivery.message
    if h.are_usual(message.headers):
        return delivery.queue, message.id, 0, "", message.published
    return *_make_redelivery_key(delivery), message.published


def _get_queue_name(identity: EventIdentity) -> str:
    return identity[0]


def _make_redelivery_key(delivery: Delivery) -> RedeliveryKey:
    """Returns the key under which an event's redeliveries are counted. It differs for a retry, and for another event
    that continues the same work under the same id."""
    headers = delivery.message.headers
    return delivery.queue, delivery.message.id, h.number(headers, h.GENERATION), h.continuation_token(headers)
