"""The sending side of publishing: one connection for all threads of the process, with a channel for each queue.

The publishers' service thread writes to the connection itself, without a detour through the loop. The loop connects,
declares what is missing, and learns what RabbitMQ has confirmed.
"""

import asyncio
import random
import time
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

from msgspec import Struct

from postroom.errors import BrokerError, SettingsError
from postroom.threads import Gate, new_lock

from . import delays, topology, unroutable
from .amqp.connection import Connection
from .background import Background
from .confirms import ConfirmChannel, Outcome, Outgoing
from .connecting import CannotConnect, log, pauses

# How much may be sent and not yet confirmed; the rest waits.
MAX_UNCONFIRMED: Final = 2000
MAX_UNCONFIRMED_BYTES: Final = 8 * 2**20
# Messages that a queue has not confirmed when their publishers gave up: it may have no leader. After so many, further
# publishes to it fail at once; and after more, the connection is given up, or RabbitMQ would soon read nothing from
# it.
MANY_ORPHANS: Final = 100
TOO_MANY_ORPHANS: Final = 300
# Seconds between attempts to connect, however many publishes wait: at least the first; while some wait, at most the
# second. Between the two chance decides, or all processes of a fleet would come at once.
SHORTEST_PAUSE: Final = 0.25
LONGEST_WANTED: Final = 2.0
ELECTION: Final = 0.5  # seconds in which a queue gets another leader
# A channel costs the broker memory, and a connection has 2,047: queues beyond so many take turns.
MOST_CHANNELS: Final = 1000
FOR_DECLARING: Final = 47  # channels that are left to declarations

CLOSED: Final = "the connection was closed by this program"
BLOCKED: Final = "it is low on memory or disk and has stopped all publishers"

UNSENT, SENT, CONFIRMED, FAILED, UNKNOWN = range(5)


class Item(Outgoing, eq=False, kw_only=True):
    """A message of a call. ``state`` is one of the constants above; ``why`` explains FAILED and UNKNOWN;
    ``channel`` is what it was written to; ``again``: it is tried for the second time."""

    call: "Call"
    state: int = UNSENT
    why: str = ""
    again: bool = False
    channel: ConfirmChannel | None = None


class Call(Struct, eq=False):
    """Messages that one thread publishes to a queue, and waits for until all are settled or it gives up. ``sender``
    has taken them; ``why`` says what delays them."""

    queue: str
    delayed: bool
    keys: bool  # some of them have one, and go to shards
    deadline: float
    left: int  # to be settled
    settled: Gate  # opens when all are
    items: list[Item] = []
    urgent: set[str] = set()  # the places whose urgent events are among them
    sender: "Sender | None" = None
    given_up: bool = False  # nothing of it is written from now on
    why: str = ""

    def settle(self, item: Item, state: int, why: str) -> None:
        """CONFIRMED, FAILED and UNKNOWN are final."""
        item.state, item.why = state, why
        self.left -= 1
        if self.left == 0:
            self.settled.open()


class Part(Struct, eq=False):
    """Items of one call that wait together, in order."""

    call: Call
    items: list[Item]

    def fail(self, why: str) -> None:
        """As ``Call.settle``."""
        for item in self.items:
            self.call.settle(item, FAILED, why)


class _Queue:
    """What is published to one queue. ``scheduled``: it is in ``Sender._ready``, or on its way there."""

    def __init__(self) -> None:
        self.waiting: deque[Part] = deque()
        self.retried = 0  # parts at the beginning of these that were sent before
        self.scheduled = False
        self.declared = False
        self.sharded = False  # its delayed events reach their shards
        self.urgent: dict[str, bool] = {}  # by place: whether urgent events have a queue of their own beside it
        self.channel: ConfirmChannel | None = None


class Sender:
    """``submit`` and ``forget`` are for the service thread; all else runs on the loop.

    ``_lock`` guards the queues. It is held while an item becomes SENT, gets its number on the channel and is sent,
    so that nobody sees one without the others.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, connect: Callable[[], Awaitable[Connection]]) -> None:
        self._loop = loop
        self._connect = connect
        self._lock = new_lock()
        self._connection: Connection | None = None
        self._queues: dict[str, _Queue] = {}
        self._ready: deque[_Queue] = deque()  # those that have something to send, in turn
        self._opening = 0  # channels
        self._delays_declared = False
        self._closed = False
        # Ever written, and ever settled: the difference is on its way. Only the loop changes the second.
        self._written = self._written_bytes = 0
        self._settled = self._settled_bytes = 0
        self._will_write = False  # in this turn of the loop
        self._wanted = asyncio.Event()  # somebody waits for a connection
        self._background = Background(loop)

    def submit(self, calls: Sequence[Call]) -> None:
        """Sends what may be sent at once."""
        with self._lock:
            for call in calls:
                call.sender = self
                part = Part(call, call.items)
                if self._closed:
                    part.fail(CLOSED)
                else:
                    queue = self._queues.get(call.queue) or self._queues.setdefault(call.queue, _Queue())
                    queue.waiting.append(part)
                    self._schedule(queue)
            self._write()
            if self._connection is None and not self._closed:
                self._loop.call_soon_threadsafe(self._wanted.set)

    def forget(self, call: Call) -> None:
        """Its publisher has given up."""
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._forget, call)

    @property
    def blocked(self) -> bool:
        """RabbitMQ reads nothing from publishers."""
        return self._connection is not None and self._connection.blocked

    # Writing: with the lock, on any thread

    def _schedule(self, queue: _Queue) -> None:
        if not queue.scheduled:
            queue.scheduled = True
            self._ready.append(queue)

    def _room(self) -> int:
        """How many more messages may be on their way."""
        if self._written_bytes - self._settled_bytes >= MAX_UNCONFIRMED_BYTES:
            return 0
        return MAX_UNCONFIRMED - (self._written - self._settled)

    def _write(self) -> None:
        """Sends what may be sent now, a part of each queue in turn, with one call of the system."""
        connection = self._connection
        if connection is None or not connection.alive or connection.blocked:
            return
        pieces: list[bytes] = []
        sent: list[tuple[_Queue, Part]] = []
        while self._ready and self._room() > 0:
            queue = self._ready.popleft()
            while queue.waiting and queue.waiting[0].call.given_up:
                queue.waiting.popleft()
            if not queue.waiting:
                queue.scheduled = False
            elif self._is_open(queue, queue.waiting[0].call):
                sent += self._number(queue, pieces)
                self._ready.append(queue)
            else:
                self._loop.call_soon_threadsafe(self._start_preparing, queue)
        if pieces and not connection.write(pieces):
            # The connection is dead, but took no byte. So nothing is in doubt, and all of it goes out by the next.
            for queue, part in reversed(sent):
                for item in part.items:
                    item.state = UNSENT
                    self._written_bytes -= len(item.body)
                self._written -= len(part.items)
                queue.waiting.appendleft(part)
                self._schedule(queue)
            self._connection = None
            self._loop.call_soon_threadsafe(connection.abort, "its socket takes nothing any more")

    def _is_open(self, queue: _Queue, call: Call) -> bool:
        channel = queue.channel
        if not queue.declared or channel is None or not channel.open or channel.orphans >= MANY_ORPHANS:
            return False
        if call.urgent and not call.urgent <= queue.urgent.keys():
            return False
        return self._delays_declared or not call.delayed

    def _number(self, queue: _Queue, pieces: list[bytes]) -> list[tuple[_Queue, Part]]:
        """Adds the frames of the first items of the first part, as many as there is room for; the others stay. Empty
        if the call was given up."""
        part, channel = queue.waiting.popleft(), queue.channel
        assert channel is not None
        queue.retried = 0
        if refusal := channel.refusal(part.items):
            self._loop.call_soon_threadsafe(part.fail, refusal)
            return []
        if part.call.delayed and part.call.keys and not queue.sharded:
            for item in part.items:
                item.key = topology.queue_of(item.key)
        if part.call.urgent and not all(queue.urgent[place] for place in part.call.urgent):
            for item in part.items:
                item.key = item.key.replace(topology.URGENT, "")
        fitting, size = 0, 0
        limit = MAX_UNCONFIRMED_BYTES - (self._written_bytes - self._settled_bytes)
        for item in part.items[: self._room()]:
            if size >= limit:
                break
            item.state, item.channel = SENT, channel
            size += len(item.body)
            fitting += 1
        if part.call.given_up:  # at this very moment: see Publisher._give_up
            for item in part.items[:fitting]:
                item.state = UNSENT
            return []
        if fitting < len(part.items):
            queue.waiting.appendleft(Part(part.call, part.items[fitting:]))
            part = Part(part.call, part.items[:fitting])
        pieces += channel.frames(part.items)
        self._written += fitting
        self._written_bytes += size
        return [(queue, part)]

    def write(self) -> None:
        """Sends what may be sent now."""
        self._will_write = False
        with self._lock:
            self._write()

    # The connection

    async def run(self) -> None:
        """Keeps a connection until cancelled."""
        waits, wanted, said = pauses(), pauses(LONGEST_WANTED), ""
        while True:
            started = time.monotonic()
            try:
                connection = await self._connect()
                await self._use(connection)
            except (BrokerError, SettingsError) as error:
                if str(error) != said:
                    said = str(error)
                    log.warning("%s", said)
                self._explain(error)
            else:
                if said:
                    log.info("connected to RabbitMQ again")
                waits, wanted, said = pauses(), pauses(LONGEST_WANTED), ""
                why = await asyncio.shield(connection.lost)
                self._lose()
                log.warning("the publishing connection to RabbitMQ was lost: %s", why)
            await self._pause(started, next(waits), next(wanted))

    async def close(self) -> None:
        """Disconnects. What is not confirmed by then fails."""
        self._background.cancel()
        with self._lock:
            self._closed = True
            connection = self._connection
        self._fail(list(self._queues.values()))
        if connection is not None:
            await connection.close(timeout=0.7)

    async def _use(self, connection: Connection) -> None:
        try:
            await topology.declare_exchanges(connection)
        except BaseException:
            connection.abort("the connection could not be prepared")
            raise
        connection.on_unblocked = self.write
        with self._lock:
            self._connection = connection
            self._write()
        self._background.start(unroutable.free(connection, lambda _: self._connect()))

    def _lose(self) -> None:
        """The connection is gone. Its channels have settled what was written; the rest waits for the next one."""
        with self._lock:
            self._connection, self._delays_declared = None, False
            for queue in self._queues.values():
                queue.channel, queue.declared = None, False
                queue.urgent.clear()

    def _explain(self, error: Exception) -> None:
        """Tells those who wait why there is no connection. They fail now if waiting will not help."""
        hopeless = not isinstance(error, CannotConnect) or error.permanent
        with self._lock:
            for queue in self._queues.values():
                for part in queue.waiting:
                    part.call.why = str(error)
        if hopeless:
            self._fail(list(self._queues.values()))

    def _fail(self, queues: list[_Queue], why: str = "") -> None:
        """What waits is not published."""
        with self._lock:
            waiting = [part for queue in queues for part in queue.waiting]
            for queue in queues:
                queue.waiting.clear()
        for part in waiting:
            part.fail(why or part.call.why or CLOSED)

    async def _pause(self, started: float, seconds: float, wanted: float) -> None:
        """Until it is time for the next attempt: ``seconds``, or ``wanted`` if somebody wants to publish."""
        self._wanted.clear()
        await asyncio.sleep(max(wanted, started + SHORTEST_PAUSE - time.monotonic()))
        if any(queue.waiting for queue in self._queues.copy().values()):
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._wanted.wait()

    # Channels

    def _start_preparing(self, queue: _Queue) -> None:
        self._background.start(self._prepare(queue))

    async def _prepare(self, queue: _Queue) -> None:
        """Declares what is missing, and opens a channel. Then what waits may be sent, or fails."""
        connection, why = self._connection, ""
        with self._lock:
            calls = [part.call for part in queue.waiting]
        if connection is not None and calls:
            self._opening += 1
            try:
                await self._open(queue, connection, calls)
            except BrokerError as error:
                why = str(error)
            self._opening -= 1
        if why and connection is self._connection and connection is not None and connection.alive:
            self._fail([queue], why)
        with self._lock:
            self._ready.append(queue)
            self._write()

    async def _open(self, queue: _Queue, connection: Connection, calls: list[Call]) -> None:
        """Raises BrokerError."""
        channel = queue.channel
        if channel is not None and channel.open and channel.orphans >= MANY_ORPHANS:
            raise BrokerError(
                f"RabbitMQ has not confirmed {channel.orphans} earlier events: the queue may have no leader"
            )
        if not queue.declared:
            await topology.declare_queue(connection, calls[0].queue)
            if any(call.keys for call in calls):
                queue.sharded = await topology.declare_shards(connection, calls[0].queue)
        for place in {place for call in calls for place in call.urgent} - queue.urgent.keys():
            queue.urgent[place] = await topology.declare_urgent(connection, place)
        delayed = not self._delays_declared and any(call.delayed for call in calls)
        if delayed:
            await delays.declare_ladder(connection)
        if channel is None or not channel.open:
            self._make_room(connection)
            channel = await self._new_channel(connection)
        if connection is self._connection:
            queue.channel, queue.declared = channel, True
            self._delays_declared = self._delays_declared or delayed

    async def _new_channel(self, connection: Connection) -> ConfirmChannel:
        return await ConfirmChannel.on(connection, self._lock, self.settled)

    def _is_idle(self, channel: ConfirmChannel) -> bool:
        return channel.idle

    def _make_room(self, connection: Connection) -> None:
        """Closes some of the idle channels, if there are too many."""
        most = min(MOST_CHANNELS, connection.max_channels - min(FOR_DECLARING, connection.max_channels // 2))
        with self._lock:
            opened = [(queue, queue.channel) for queue in self._queues.values() if queue.channel is not None]
            surplus = len(opened) + self._opening - most
            if surplus > 0:
                idle = [(queue, channel) for queue, channel in opened if self._is_idle(channel)]
                for queue, channel in random.sample(idle, min(surplus, len(idle))):
                    self._background.start(channel.close())
                    queue.channel = None

    # What becomes of the messages

    def settled(self, item: Item, outcome: Outcome) -> None:
        """What the confirm channel calls."""
        call, channel = item.call, item.channel
        assert channel is not None
        if item.state != SENT:  # _forget has written it off, or _write has taken it back
            channel.orphans -= 1
            return
        self._count_settled(item)
        if outcome is Outcome.CONFIRMED:
            call.settle(item, CONFIRMED, "")
        elif outcome is Outcome.LOST:
            call.settle(item, UNKNOWN, f"{channel.end} before RabbitMQ confirmed")
        elif outcome is Outcome.REFUSED:
            self._refused(item, channel)
        elif item.again:
            call.settle(
                item,
                FAILED,
                "RabbitMQ has no such queue: it was deleted, or this account may not make it (postroom declare)",
            )
        else:  # somebody deleted the queue or its binding: declare it again, once
            item.returned = False
            self._queues[call.queue].declared = False
            self._queues[call.queue].urgent.clear()
            self._delays_declared = self._delays_declared and not call.delayed
            self._retry(item)

    def _refused(self, item: Item, channel: ConfirmChannel) -> None:
        """Tries once more, on another channel. One that was opened while a node of the cluster died may believe, as
        long as that node is down, that the queue's leader is there. Then RabbitMQ refuses all that comes by it."""
        queue = self._queues[item.call.queue]
        with self._lock:
            if queue.channel is channel:
                queue.channel = None
        if self._is_idle(channel) and channel.open:
            self._background.start(channel.close())
        if item.again:
            item.call.settle(item, FAILED, Outcome.REFUSED.value)
        else:
            item.state = UNSENT
            self._loop.call_later(ELECTION, self._retry, item)

    def _retry(self, item: Item) -> None:
        """Sends it again, before what has not been sent yet."""
        item.again, item.state = True, UNSENT
        with self._lock:
            queue = self._queues[item.call.queue]
            queue.retried = min(queue.retried, len(queue.waiting))
            queue.waiting.insert(queue.retried, Part(item.call, [item]))
            queue.retried += 1
            self._schedule(queue)
            self._write()

    def _count_settled(self, item: Item) -> None:
        self._settled += 1
        self._settled_bytes += len(item.body)
        if self._ready and not self._will_write:
            self._will_write = True
            self._loop.call_soon(self.write)

    def _forget(self, call: Call) -> None:
        """The publisher has given up. What is not written never will be; what is written may never be confirmed."""
        for item in call.items:
            if item.state == SENT:
                item.state = UNKNOWN
                self._count_settled(item)
                assert item.channel is not None
                item.channel.orphans += 1
        with self._lock:
            queue = self._queues.get(call.queue, _Queue())
            queue.waiting = deque(part for part in queue.waiting if not part.call.given_up)
            connection, channel = self._connection, queue.channel
        if connection is not None and channel is not None and channel.orphans > TOO_MANY_ORPHANS:
            connection.abort(
                f"RabbitMQ did not confirm {channel.orphans} events of {call.queue!r}: it may have no leader"
            )
        self.write()
