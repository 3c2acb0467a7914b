"""The loop's side of a session: it knows what is in hand, and passes commands to the session's thread."""

import asyncio
import time
from collections.abc import Callable, Sequence
from typing import Protocol

from postroom.brokers.base import Answer, Delivery, Listener, Question, Refused, Session
from postroom.wire import headers as h
from postroom.wire.message import Headers
from postroom.wire.reply import Reply

from .broker import TableBroker
from .commands import Command, CommandQueue, Turn

CLOSING = 5.0
UNCLAIMED = 60.0  # seconds that a reply is kept where its request names no deadline


class DatabaseThread(Protocol):
    """The part of ``SessionThread`` that the loop uses."""

    commands: CommandQueue

    def start(self) -> asyncio.Future[None]: ...
    def stop(self) -> asyncio.Future[None]: ...
    def takes(self, queue: str) -> list[str]: ...
    @property
    def troubled(self) -> bool: ...


class TableSession(Session):
    """See ``brokers.base.Session``. ``broker``: for questions; the session closes it. ``thread``: not yet started."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        listener: Listener,
        broker: TableBroker,
        new_thread: Callable[["TableSession"], DatabaseThread],
    ) -> None:
        self._loop = loop
        self._listener = listener
        self._broker = broker
        self._thread = new_thread(self)
        self._in_hand: dict[int, Delivery] = {}
        self._counts: dict[str, int] = {}
        self._prefetch: dict[str, int] = {}
        self._kinds: dict[str, tuple[bool, bool, int]] = {}  # what else was said of each subscription
        self._epoch = 0  # of the deliveries that are in hand: grows when they are lost
        self._exclusive_until = 0.0
        self._closed = False

    async def open(self) -> None:
        """Connects. Raises BrokerError for what only a person can mend; tries until it succeeds for all else."""
        await asyncio.shield(self._thread.start())

    def subscribe(
        self, queue: str, prefetch: int, ordered: bool = False, limited: bool = False, beyond: int = 0
    ) -> None:
        """Takes events of ``queue``, holding at most ``prefetch`` unsettled ones."""
        self._prefetch[queue] = prefetch
        self._kinds[queue] = ordered, limited, beyond
        command = Command(lambda turn: turn.subscribe(queue, prefetch, ordered, limited, beyond))
        self._thread.commands.put(command, urgent=True)

    def unsubscribe(self, queue: str) -> None:
        """Takes no more events of ``queue``."""
        if self._prefetch.pop(queue, None) is not None:
            self._thread.commands.put(Command(lambda turn: turn.subscribe(queue, 0, False, False, 0)), urgent=True)

    def ack(self, deliveries: Sequence[Delivery]) -> None:
        """Deletes finished events."""
        tags = self._let_go(deliveries)
        if tags:
            urgent = any(self._counts[queue] * 2 <= self._prefetch.get(queue, 0) for queue in tags)
            self._thread.commands.put(Command(lambda turn: turn.acknowledge(tags), self._epoch), urgent)

    async def reschedule(self, delivery: Delivery, headers: Headers, delay: float) -> bool:
        """Replaces the event by a copy with these headers, due in ``delay`` seconds, in one transaction."""
        return await self._move(delivery, lambda turn: turn.replace(delivery.queue, delivery.tag, headers, delay))

    async def bury(self, delivery: Delivery, headers: Headers) -> bool:
        """Moves the event to the queue's dead letters with these headers, in one transaction."""
        return await self._move(delivery, lambda turn: turn.bury(delivery.queue, delivery.tag, headers))

    async def note(self, delivery: Delivery, headers: Headers) -> bool:
        """Writes these headers onto the event, in one transaction."""
        if self._in_hand.get(delivery.tag) is not delivery:
            return False
        return await self._done(lambda turn: turn.note(delivery.tag, headers)) is True

    async def reply(self, delivery: Delivery, reply: Reply) -> None:
        """Puts the reply where its caller looks for it, in a transaction ahead of the acknowledgement or with it."""
        headers = delivery.message.headers
        expires = h.moment(headers, h.DEADLINE) or time.time() + UNCLAIMED
        caller, identity = h.text(headers, h.REPLY_TO), h.text(headers, h.CORRELATION) or delivery.message.id
        command = Command(lambda turn: turn.reply(caller, identity, expires, reply), durable=False)
        self._thread.commands.put(command, urgent=True)

    def give_back(self, deliveries: Sequence[Delivery]) -> None:
        """Returns events that were not started to their places."""
        tags = self._let_go(deliveries)
        if tags:
            self._thread.commands.put(Command(lambda turn: turn.give_back(tags), self._epoch), urgent=True)

    @property
    def exclusive_until(self) -> float:
        """As the session's thread has reported it with the last loss."""
        return self._exclusive_until

    async def owed(self, queue: str) -> int:
        """1 if anything waits here that this session may take."""
        if self._thread.troubled or self._counts.get(queue, 0) >= self._prefetch.get(queue, 0):
            return 0
        return int(await self._loop.run_in_executor(None, self._broker.waits, queue, self._thread.takes(queue)))

    async def shared(self, queue: str) -> bool:
        """Whether other consumers take events of the queue too."""
        return (await self._loop.run_in_executor(None, self._broker.figures, queue)).consumers > 1

    def resubscribe(self, queue: str) -> None:
        """Has the session's thread look again."""
        if queue in self._prefetch:
            self.subscribe(queue, self._prefetch[queue], *self._kinds[queue])

    async def close(self) -> None:
        """Sends what is still to be sent, gives back what is in hand, and disconnects. Within 5 seconds."""
        self._closed = True
        self._in_hand.clear()
        # A disk that does not answer is left behind: the lock ends with the process, and the events come back.
        closing = self._loop.run_in_executor(None, self._broker.close)
        await asyncio.wait([self._thread.stop(), closing], timeout=CLOSING)

    async def _move(self, delivery: Delivery, act: Callable[[Turn], object]) -> bool:
        """Has the thread move an event out of its place. Raises Refused, and then the event is still in hand."""
        if not self._let_go([delivery]):
            return False
        epoch = self._epoch
        result = await self._done(act)
        if not isinstance(result, Refused):
            return result
        if epoch == self._epoch:
            self._hold([delivery])
        raise result

    async def _done(self, act: Callable[[Turn], object]) -> bool | Refused:
        """Has the thread do this, and returns what came of it: False if the deliveries were lost."""
        answer: asyncio.Future[bool | Refused] = self._loop.create_future()
        self._thread.commands.put(Command(act, self._epoch, answer), urgent=True)
        return await answer

    def _hold(self, deliveries: Sequence[Delivery]) -> None:
        for delivery in deliveries:
            self._in_hand[delivery.tag] = delivery
            self._counts[delivery.queue] = self._counts.get(delivery.queue, 0) + 1

    def _let_go(self, deliveries: Sequence[Delivery]) -> dict[str, list[int]]:
        """Removes deliveries from the events in hand. Returns the tags of those that were there, by queue."""
        tags: dict[str, list[int]] = {}
        for delivery in deliveries:
            tag = delivery.tag
            if self._in_hand.get(tag) is delivery:
                del self._in_hand[tag]
                if delivery.queue in tags:
                    tags[delivery.queue].append(tag)
                else:
                    tags[delivery.queue] = [tag]
        for queue, gone in tags.items():
            self._counts[queue] -= len(gone)
        return tags

    # What the session's thread reports, on the loop.

    def arrived(self, deliveries: list[Delivery]) -> None:
        """Events were taken. Those of a queue unsubscribed meanwhile go back."""
        if self._closed:
            return
        self._hold(deliveries)
        unwanted = [delivery for delivery in deliveries if delivery.queue not in self._prefetch]
        if unwanted:
            self.give_back(unwanted)
            deliveries = [delivery for delivery in deliveries if delivery.queue in self._prefetch]
        if deliveries:
            self._listener.delivered(deliveries)

    def kept(self, exclusive_until: float) -> None:
        """The session still holds what it held before the loss."""
        if not self._closed:
            self._listener.kept(exclusive_until)

    def adopted(self, deliveries: list[Delivery]) -> None:
        """The session has kept these events through a lost connection. The listener gets them even if it has
        unsubscribed, because they may still be running."""
        if not self._closed:
            self._hold(deliveries)
            self._listener.delivered(deliveries)

    def lost(self, why: str, exclusive_until: float) -> None:
        """The deliveries in hand are void."""
        self._exclusive_until = exclusive_until
        self._epoch += 1
        self._in_hand.clear()
        self._counts.clear()
        if not self._closed:
            self._listener.lost(why)

    def rewound(self) -> None:
        """The database may have lost what was committed to it."""
        if not self._closed:
            self._listener.rewound()

    def regained(self) -> None:
        """Registered again."""
        if not self._closed:
            self._listener.regained()

    def asked(self, question: Question, answer: Callable[[Answer], object]) -> None:
        """Somebody asks this consumer. ``answer``: sends what it says."""
        if not self._closed:
            answer(self._listener.asked(question))

    def recalled(self, queue: str, which: Callable[[Delivery], bool]) -> None:
        """Other sessions take over the keys of these deliveries."""
        if not self._closed:
            self._listener.recalled(queue, which)

    def paused(self, queue: str, paused: bool) -> None:
        """The queue's pause began or ended."""
        if self._closed or queue not in self._prefetch:
            return
        if paused:
            self._listener.paused(queue)
        else:
            self._listener.resumed(queue)
