"""The half of a session that runs on the loop. It tracks held events, and sends commands to the session's thread."""

import asyncio
import math
import time
from collections import defaultdict
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Protocol

from postroom.base.policy.report import KeyBacklog
from postroom.base.wire import headers as h
from postroom.base.wire.message import Header, Headers
from postroom.base.wire.reply import Reply
from postroom.brokers.interface.publishing import ValueRefused
from postroom.brokers.lines.blocking import find_blocking
from postroom.brokers.lines.subscription import KeyedSubscription
from postroom.brokers.session import Delivery, HoldingSession, KeyDemand, Listener

from .broker import TableBroker
from .claims import Pause
from .commands import CommandQueue, SessionCommand, Turn

CLOSE_TIMEOUT = 5.0
REPLY_RETENTION = 60.0  # seconds that a reply is kept if its request has no deadline


class DatabaseThread(Protocol):
    """The part of ``SessionThread`` that the loop uses."""

    commands: CommandQueue
    keyed: dict[str, KeyedSubscription]

    def start(self) -> asyncio.Future[None]: ...
    def stop(self) -> asyncio.Future[None]: ...
    def takes(self, queue: str) -> list[str]: ...
    def active_lines(self) -> dict[str, KeyedSubscription]: ...
    @property
    def troubled(self) -> bool: ...


class TableSession(HoldingSession):
    """A ``Session`` on database tables. It runs queries about the queue on ``broker``, which it closes in the end.
    ``new_thread`` creates its thread, without starting it."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        listener: Listener,
        broker: TableBroker,
        new_thread: Callable[[TableSession], DatabaseThread],
    ) -> None:
        self._loop = loop
        self._listener = listener
        self._broker = broker
        self._thread = new_thread(self)
        self._send = self._thread.commands.put
        self._in_hand: dict[int, Delivery] = {}
        self._counts: defaultdict[str, int] = defaultdict(int)
        self._prefetch: dict[str, int] = {}
        self._options: dict[str, tuple[KeyDemand | None, int]] = {}  # each subscription's keys and beyond
        self._unstored_holds: list[tuple[str, str]] = []  # by queue and line
        self._generation = 0  # incremented whenever the held deliveries are lost
        self._exclusive_until = 0.0
        self._closed = False
        self._uncounted: list[str] = []  # the queues whose consumers the next query counts
        self._counting: asyncio.Task[dict[str, int]] | None = None

    async def open(self) -> None:
        await asyncio.shield(self._thread.start())

    def subscribe(self, queue: str, prefetch: int, keys: KeyDemand | None = None, beyond: int = 0) -> None:
        self._prefetch[queue] = prefetch
        self._options[queue] = keys, beyond
        self._send(SessionCommand(lambda turn: turn.subscribe(queue, prefetch, keys, beyond)))

    def unsubscribe(self, queue: str) -> None:
        if self._prefetch.pop(queue, None) is not None:
            self._send(SessionCommand(lambda turn: turn.subscribe(queue, 0, None, 0)))

    async def flush(self) -> None:
        is_done = False
        while not is_done:  # A lost connection discards the command.
            is_done = await self._execute(lambda turn: True) is True

    def ack(self, deliveries: Sequence[Delivery]) -> None:
        tags = self._let_go(deliveries)
        if tags:
            # Once half of a prefetch is free, the thread should claim more events without delay.
            urgent = any(self._counts[queue] * 2 <= self._prefetch.get(queue, 0) for queue in tags)
            self._send(SessionCommand(lambda turn: turn.acknowledge(tags), self._generation), urgent=urgent)

    async def reschedule(self, delivery: Delivery, headers: Headers, delay: float) -> bool:
        queue, tag = delivery.queue, delivery.tag
        keys, _ = self._options.get(queue, (None, 0))
        if keys is not None and keys.rules.retries_in_place(headers):
            return await self._move(delivery, lambda turn: turn.retry_in_place(queue, tag, headers, delay))
        return await self._move(delivery, lambda turn: turn.replace(queue, tag, headers, delay))

    async def bury(self, delivery: Delivery, headers: Headers) -> bool:
        return await self._move(delivery, lambda turn: turn.bury(delivery.queue, delivery.tag, headers))

    def note(self, delivery: Delivery, headers: Headers) -> Coroutine[Any, Any, bool]:
        """Changes an event's headers, and returns an awaitable for whether the event was still held. Queues the
        command at once, so that it precedes a ``give_back`` that follows before it is awaited."""
        return self._note([delivery], headers)

    async def note_starts(self, deliveries: Sequence[Delivery]) -> bool:
        """Adds the header ``STARTED`` to these events, with one statement for all that have the same headers. Returns
        whether all were still held."""
        by_headers: defaultdict[tuple[tuple[str, Header], ...], list[Delivery]] = defaultdict(list)
        for delivery in deliveries:
            by_headers[tuple(delivery.message.headers.items())].append(delivery)
        notes = [self._note(group, {**dict(headers), h.STARTED: True}) for headers, group in by_headers.items()]
        return all([await note for note in notes])

    def _note(self, deliveries: Sequence[Delivery], headers: Headers) -> Coroutine[Any, Any, bool]:
        held = all(self._in_hand.get(delivery.tag) is delivery for delivery in deliveries)
        tags = [delivery.tag for delivery in deliveries]
        answer = self._execute(lambda turn: turn.note(tags, headers)) if held else None

        async def noted() -> bool:
            return answer is not None and await answer is True

        return noted()

    async def reply(self, delivery: Delivery, reply: Reply) -> None:
        """Queues the reply to a request, without waiting. It is stored in the transaction of the acknowledgement or
        in an earlier one, and expires at the request's deadline or after ``REPLY_RETENTION``."""
        headers = delivery.message.headers
        expires = h.moment(headers, h.DEADLINE) or time.time() + REPLY_RETENTION
        caller = h.text(headers, h.REPLY_TO)
        request_id = h.text(headers, h.CORRELATION) or delivery.message.id
        self._send(SessionCommand(lambda turn: turn.reply(caller, request_id, expires, reply), durable=False))

    def give_back(self, deliveries: Sequence[Delivery]) -> None:
        tags = self._let_go(deliveries)
        if tags:
            self._send(SessionCommand(lambda turn: turn.give_back(tags), self._generation))

    def hold(self, delivery: Delivery, seconds: float, *, whole_queue: bool = False) -> None:
        queue = delivery.queue
        line = "" if whole_queue else self._held_line(delivery)
        self._unstored_holds.append((queue, line))
        stored: asyncio.Future[bool | ValueRefused] = self._loop.create_future()
        stored.add_done_callback(lambda _: self._unstored_holds.remove((queue, line)))
        self._send(SessionCommand(lambda turn: turn.hold(queue, line, seconds), answer=stored))

    def _held_line(self, delivery: Delivery) -> str:
        keys, _ = self._options.get(delivery.queue, (None, 0))
        return "" if keys is None else keys.rules.held_line(delivery.message.headers)

    @property
    def exclusive_until(self) -> float:
        return self._exclusive_until

    def key_backlog(self, queue: str) -> KeyBacklog | None:
        keyed = self._thread.keyed.get(queue)
        return None if keyed is None else keyed.last_round.backlog

    def queues_with_key_backlog(self) -> list[str]:
        return [queue for queue, keyed in self._thread.active_lines().items() if keyed.last_round.backlog.waiting]

    async def owed(self, queue: str) -> int:
        """Returns 1 if any event is ready that this session may claim, and otherwise 0, as also while the prefetch is
        reached or the thread is backing off."""
        if self._thread.troubled or self._counts[queue] >= self._prefetch.get(queue, 0):
            return 0
        keyed = self._thread.keyed.get(queue)
        if keyed is not None:
            return int(keyed.last_round.is_owed)
        return int(await self._loop.run_in_executor(None, self._broker.waits, queue, self._thread.takes(queue)))

    async def find_blocking(self, queue: str, deliveries: Sequence[Delivery]) -> list[Delivery]:
        """Without lines, it returns one event at most, because counting the waiting ones is costly."""
        if self._thread.troubled:
            return []
        if queue in self._thread.keyed:
            return await self._loop.run_in_executor(None, find_blocking, self._broker.controls, queue, deliveries)
        if queue not in self._prefetch or self._counts[queue] < self._prefetch[queue]:
            return []
        has_ready = await self._loop.run_in_executor(None, self._broker.waits, queue, self._thread.takes(queue))
        return list(deliveries[:1]) if has_ready else []

    async def shared(self, queue: str) -> bool:
        """One query answers all questions of the same iteration of the loop, because a busy worker asks about many
        queues at a time."""
        own = int(queue in self._prefetch)
        self._uncounted.append(queue)
        if self._counting is None:
            self._counting = self._loop.create_task(self._count_consumers())
        consumers = await asyncio.shield(self._counting)
        return consumers.get(queue, 0) > own

    async def _count_consumers(self) -> dict[str, int]:
        queues = sorted(set(self._uncounted))
        self._uncounted.clear()
        self._counting = None
        return await self._loop.run_in_executor(None, self._broker.count_consumers, queues)

    def resubscribe(self, queue: str) -> None:
        """Repeats the subscription, which makes the thread check the queue again."""
        if queue in self._prefetch:
            self.subscribe(queue, self._prefetch[queue], *self._options[queue])

    async def close(self) -> None:
        self._closed = True
        self._in_hand.clear()
        # Don't wait for a disk that hangs: the lock ends with the process, and the events are redelivered.
        closing = self._loop.run_in_executor(None, self._broker.close)
        await asyncio.wait([self._thread.stop(), closing], timeout=CLOSE_TIMEOUT)

    async def _move(self, delivery: Delivery, act: Callable[[Turn], object]) -> bool:
        """Runs ``act``, which retries or buries the event, in the thread. Returns False if the event was no longer
        held. Raises Refused, in which case the event is still held."""
        if not self._let_go([delivery]):
            return False
        generation = self._generation
        result = await self._execute(act)
        if not isinstance(result, ValueRefused):
            return result
        if generation == self._generation:
            self._hold([delivery])
        raise result

    def _execute(self, act: Callable[[Turn], object]) -> asyncio.Future[bool | ValueRefused]:
        """Runs ``act`` in the thread. The future gets its result, or False if the deliveries were lost meanwhile."""
        answer: asyncio.Future[bool | ValueRefused] = self._loop.create_future()
        self._send(SessionCommand(act, self._generation, answer))
        return answer

    def _hold(self, deliveries: Sequence[Delivery]) -> None:
        for delivery in deliveries:
            self._in_hand[delivery.tag] = delivery
            self._counts[delivery.queue] += 1

    def _let_go(self, deliveries: Sequence[Delivery]) -> dict[str, list[int]]:
        """Stops tracking these deliveries. Returns the tags of those that were still held, by queue."""
        tags: dict[str, list[int]] = defaultdict(list)
        for delivery in deliveries:
            tag = delivery.tag
            if self._in_hand.get(tag) is delivery:
                del self._in_hand[tag]
                tags[delivery.queue].append(tag)
        for queue, queue_tags in tags.items():
            self._counts[queue] -= len(queue_tags)
        return tags

    # Callbacks of the session's thread. They run on the loop.

    def arrived(self, deliveries: list[Delivery]) -> None:
        """Delivers newly claimed events. Gives back those whose queue was unsubscribed, or whose key was held,
        meanwhile."""
        if self._closed:
            return
        self._hold(deliveries)
        unwanted = [delivery for delivery in deliveries if not self._is_wanted(delivery)]
        if unwanted:
            for delivery in unwanted:
                delivery.is_unstarted = True
            self.give_back(unwanted)
            deliveries = [delivery for delivery in deliveries if self._is_wanted(delivery)]
        if deliveries:
            self._listener.on_deliveries(deliveries)

    def _is_wanted(self, delivery: Delivery) -> bool:
        queue = delivery.queue
        holds = self._unstored_holds
        if holds and ((queue, "") in holds or (queue, self._held_line(delivery)) in holds):
            return False
        return queue in self._prefetch

    def tell(self, call: Callable[[Listener], object]) -> None:
        """Calls ``call`` with the listener, unless the session is closed."""
        if not self._closed:
            call(self._listener)

    def adopted(self, deliveries: list[Delivery]) -> None:
        """Delivers events that the session has kept through a lost connection. The listener gets them even if it has
        unsubscribed, because they may still be running."""
        if not self._closed:
            self._hold(deliveries)
            self._listener.on_deliveries(deliveries)

    def lost(self, why: str, exclusive_until: float) -> None:
        """Invalidates all held deliveries, and tells the listener that the connection is lost."""
        self._exclusive_until = exclusive_until
        self._generation += 1
        self._in_hand.clear()
        self._counts.clear()
        self.tell(lambda listener: listener.on_disconnect(why))

    def paused(self, queue: str, pause: Pause | None) -> None:
        if self._closed or queue not in self._prefetch:
            return
        if pause is None:
            self._listener.on_resume(queue)
        elif pause.seconds == math.inf:
            self._listener.on_pause(queue)
        else:
            self._listener.on_hold(queue, pause.seconds)
