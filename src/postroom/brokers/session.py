"""The consumer's side of a broker's contract.

A ``Session`` delivers events to one consumer and settles them: it acknowledges, retries or buries them. It runs on
the consumer's asyncio loop, and calls the consumer's ``Listener``."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from msgspec import Struct

from postroom.base.policy.key_rules import KeyRules, LimitedLines
from postroom.base.policy.report import KeyBacklog
from postroom.base.wire import headers as h
from postroom.base.wire.message import Headers, Message
from postroom.base.wire.reply import Reply

from .questions import Answer, Question


class Delivery(Struct, eq=False):
    """An event that a consumer has received. It is valid until it is settled or the connection is lost.

    ``returns`` counts earlier deliveries that were never settled, if the broker tracks them. ``tag`` is private to
    the broker. ``named`` is false if another program published the event without an id; ``message.id`` is then
    different at each delivery. ``epoch`` names the period since the database's latest crash, failover or restore, if
    the broker detects those. An event that ``is_duplicate`` must not run, because ``unique_by`` keeps another,
    whose id is ``replaced_by`` if that is known. If the consumer sets ``is_unstarted`` before it settles or returns
    the event, the delivery uses up no rate. ``limits`` replaces the queue's ``Throttle`` if a total or a control
    applies to the event. ``keeps_notes`` is false if the broker is known to lose whatever is noted about it."""

    queue: str
    message: Message
    returns: int
    tag: Any
    named: bool = True
    epoch: str = ""
    is_duplicate: bool = False
    replaced_by: str = ""
    is_unstarted: bool = False
    limits: LimitedLines | None = None
    keeps_notes: bool = True


class KeyDemand(Struct, frozen=True):
    """How a consumer takes the events of a queue with keys, limits or priorities. ``slots`` is how many it can run at
    a time.

    If it alone fills the limit of a key, or holds an ordered key, it may get ``followers`` more events of that key
    for each that may run, and must start them within the limit and in order. They count against the prefetch only if
    that ``is_strict``."""

    rules: KeyRules
    slots: int = 1
    followers: int = 0
    is_strict: bool = False


class InHandLimit(Struct, frozen=True):
    """The broker's acknowledgement timeout: it takes an event back if the consumer holds it for more than
    ``seconds``. ``advice`` tells users how to avoid that."""

    seconds: float
    advice: str


class Listener(Protocol):
    """The consumer's callbacks. A session calls them on its loop."""

    def on_deliveries(self, deliveries: list[Delivery]) -> None:
        """Called with new events, oldest first within each queue."""

    def on_disconnect(self, why: str) -> None:
        """Called when the connection is lost. All deliveries are then invalid, and the broker will redeliver the
        events. The session keeps trying to reconnect, and then subscribes again."""

    def on_database_reset(self) -> None:
        """Called before ``on_reconnect`` if the broker's database has crashed, failed over or been restored
        meanwhile. It may also be the application's database, so the commits of handlers may be lost. A run that began
        before this call therefore does not prove that its event is done."""

    def on_reconnect(self) -> None:
        """Called after each reconnection, once the subscriptions are restored."""

    async def forward_outboxes(self) -> None:
        """Awaited after an outage, before the session subscribes, by a broker that no transaction can write to.
        Returns when the broker has what was committed meanwhile, or after a deadline."""

    def on_lease_extended(self, exclusive_until: float) -> None:
        """Called when the session has reconnected in time to keep its events, which it will deliver again.
        ``exclusive_until`` extends the ``Session.exclusive_until`` of the loss."""

    def on_subscription_lost(self, queue: str, why: str, outlasted: bool) -> None:
        """Called when the broker has taken back all events of one queue. It redelivers them if the queue still
        exists, and the session subscribes again. ``outlasted`` is true if the cause is an event that exceeded the
        acknowledgement timeout."""

    def on_pause(self, queue: str) -> None:
        """Called when the queue is paused. The listener should give back the events that have not started."""

    def on_hold(self, queue: str, seconds: float) -> None:
        """Called when a hold has closed the whole queue for ``seconds`` from now, and again if another
        extends that. The listener should give back the events that have not started."""

    def on_recall(self, queue: str, which: Callable[[Delivery], bool]) -> None:
        """Called when other consumers take over some keys of an ordered queue, or when a key is paused or gets other
        limits. ``which`` selects the deliveries with those keys. The listener should give back the ones that have not
        started; the session waits for the rest."""

    def on_resume(self, queue: str) -> None:
        """Called when the queue's pause or hold has ended. Deliveries continue automatically."""

    def count_free_slots(self, queue: str) -> int:
        """Returns how many more events of the queue the listener could start now, for ``Session.transfer_keys``."""

    def has_schemas(self, queue: str) -> bool:
        """Returns whether the queue's application uses django-tenants, for ``is_former_job``."""

    def on_question(self, question: Question) -> Answer:
        """Returns this consumer's answer to ``Broker.ask``. For a ``CancelQuestion``, it first tries to cancel the
        event."""


class Session(ABC):
    """A consumer's subscriptions and the events that it holds. Settling a lost delivery does nothing."""

    @abstractmethod
    async def open(self) -> None:
        """Connects, retrying with backoff and jitter until it succeeds. Raises BrokerError for a permanent error,
        such as a wrong password or address."""

    @abstractmethod
    def subscribe(self, queue: str, prefetch: int, keys: KeyDemand | None = None, beyond: int = 0) -> None:
        """Starts receiving events of ``queue``, with at most about ``prefetch`` of them unsettled. Creates the queue
        if it does not exist. Call it again to change the limits.

        Urgent events come first, as ``policy.urgent`` defines. Up to ``beyond`` of them may exceed ``prefetch``. Pass
        0 if the listener starts every event at once, so that there is none to overtake.

        With ``keys``, a broker that ``keeps_lines`` delivers only events that may start, and followers. Any other
        delivers all events of a key to one session at a time, in publish order, and the listener enforces the rules.
        The listener may only give back the latest events of an ordered key. Before a queue gains or loses ``keys``
        or their order, the listener must unsubscribe, settle all its events, and ``flush``."""

    def set_slots(self, queue: str, slots: int, *, is_estimate: bool) -> None:  # noqa: B027 - optional
        """Says how many events of a subscribed queue keep the listener's slots busy; by default, the whole prefetch.
        A broker on which a change of the prefetch is costly may deliver less than the prefetch, as long as that
        fills the slots. It does so at the start of each burst if the prefetch ``is_estimate`` from earlier events."""

    @abstractmethod
    def unsubscribe(self, queue: str) -> None:
        """Stops receiving events of ``queue``. The session keeps the events that it already holds."""

    async def flush(self) -> None:  # noqa: B027 - optional
        """Waits until earlier calls have taken effect and their deliveries have arrived, also through an outage.
        Only a broker that ``keeps_lines`` must do so, because its deliveries depend on the subscription's keys."""

    @abstractmethod
    def ack(self, deliveries: Sequence[Delivery]) -> None:
        """Deletes finished events from their queue. Returns at once. Acknowledgements are collected for some
        milliseconds and sent together."""

    @abstractmethod
    async def reschedule(self, delivery: Delivery, headers: Headers, delay: float) -> bool:
        """Replaces the event by a copy with these headers, due in ``delay`` seconds; with 0 it goes to the end of the
        queue. The copy is confirmed before the original is deleted. In lines, an event that the rules retry in
        place stays first instead, and its key waits for the delay.

        Returns False if the connection was lost: the original is then redelivered, and perhaps the copy too. Raises
        Refused, in which case the session still holds the event."""

    async def put_back(self, delivery: Delivery, headers: Headers) -> bool:
        """Requeues an event with these headers and without the record of its start, ahead of the newer events.
        Returns and raises like ``reschedule``. A broker that cannot withdraw a start must override this."""
        is_noted = await self.note(delivery, headers)
        if is_noted:
            self.give_back([delivery])
        return is_noted

    @abstractmethod
    async def bury(self, delivery: Delivery, headers: Headers) -> bool:
        """Moves the event to the queue's dead letters, with these headers. Returns and raises like ``reschedule``."""

    @abstractmethod
    async def reply(self, delivery: Delivery, reply: Reply) -> None:
        """Sends the reply to a request, also if the delivery was lost meanwhile. Returns when it is sent, so that it
        arrives before the acknowledgement. It is not confirmed: if it cannot be sent, that is logged, and the
        caller's deadline ends its wait."""

    @abstractmethod
    async def note(self, delivery: Delivery, headers: Headers) -> bool:
        """Changes an event's headers in place, so that a redelivery has them. Returns False if the connection was
        lost, or if the broker cannot store them now. A note takes effect before a later ``give_back``, even if it
        has not been awaited yet."""

    async def note_starts(self, deliveries: Sequence[Delivery]) -> bool:
        """Records that these events of one queue are about to start, so that a redelivery has the header
        ``STARTED``. Returns False if the connection was lost."""
        return all(
            [await self.note(delivery, delivery.message.headers | {h.STARTED: True}) for delivery in deliveries]
        )

    @abstractmethod
    def give_back(self, deliveries: Sequence[Delivery]) -> None:
        """Requeues events that have not started, at their original positions. This does not count in
        ``Delivery.returns``, so it makes no event a suspect. A broker that cannot store that counts at most one
        return. Does not wait for the broker."""

    @property
    def in_hand_limit(self) -> InHandLimit | None:
        """The broker's acknowledgement timeout, if it has one. It is known once the session is open."""
        return None

    @property
    def exclusive_until(self) -> float:
        """The time, by ``time.monotonic``, before which no other consumer gets the ordered and limited events that
        this session held. Valid during ``Listener.on_disconnect``. It is in the past if the broker redelivers them at
        once."""
        return 0.0

    @property
    def takeover_time(self) -> float:
        """The seconds for which a new subscription may wait for ordered and limited events that another session has
        held, although they are ready."""
        return 0.0

    @property
    def has_undelivered(self) -> bool:
        """Whether the session holds events that the listener has not seen, and that the broker does not count as
        ready, such as one that it moves to another place."""
        return False

    def key_backlog(self, queue: str) -> KeyBacklog | None:
        """Returns the recent state of the queue's lines, or None if it has none."""
        return None

    def queues_with_key_backlog(self) -> list[str]:
        """Returns the queues in whose lines events wait, for this session or for another."""
        return []

    @abstractmethod
    async def owed(self, queue: str) -> int:
        """Returns how many ready events of ``queue`` this session should be receiving now, so that a stalled
        subscription can be detected. It is 0 if the session is not subscribed, the queue is paused or held, the
        prefetch is reached, other consumers get the events, or the connection is lost. Raises BrokerError."""

    async def find_blocking(self, queue: str, deliveries: Sequence[Delivery]) -> list[Delivery]:
        """Returns those of these running events whose end would let another start that this session does not hold,
        because it waits for their limit or for room in the prefetch. For each waiting event it returns at most one,
        the earliest in the list. Raises BrokerError. Only a broker with ``other_processes`` must implement it."""
        return []

    async def transfer_keys(  # noqa: B027 - optional
        self, queue: str, startable: Sequence[Delivery], running: Sequence[Delivery], busy_slots: int
    ) -> None:
        """Moves limit keys to a session that has more room for them, if there is one, and recalls their events. The
        ``startable`` events wait only for a slot. ``running`` are the queue's events in slots, and ``busy_slots``
        counts those of all queues. Only a broker that does not keep lines must implement it."""

    @abstractmethod
    async def shared(self, queue: str) -> bool:
        """Returns whether another session subscribes to the queue. Raises BrokerError."""

    @abstractmethod
    def resubscribe(self, queue: str) -> None:
        """Ends the subscription and starts a new one. Its deliveries may be lost."""

    @abstractmethod
    async def close(self) -> None:
        """Flushes pending acknowledgements, gives back all held events and disconnects, within 5 seconds."""


class HoldingSession(Session):
    """A session whose broker stores holds for all consumers."""

    @abstractmethod
    def hold(self, delivery: Delivery, seconds: float, *, whole_queue: bool = False) -> None:
        """Delivers no events of this one's key for ``seconds``, to any session, or until the key is resumed. With
        ``whole_queue``, or if the event has no key, that applies to its queue. A hold never shortens an earlier one,
        and outlives the session.

        It does not wait for the broker, but takes effect before any later settlement. The delivery may be lost."""
