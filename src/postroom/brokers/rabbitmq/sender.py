"""The sending side of publishing: one connection for all threads of the process, with a channel for each busy queue.

The publishers' service thread writes directly to the socket, without waking the event loop. The loop connects,
declares missing queues, and receives the publisher confirms.
"""

import asyncio
import random
import time
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

from msgspec import Struct

from postroom.base.system.background_tasks import BackgroundTasks
from postroom.base.system.threads import Gate, new_lock
from postroom.base.wire.stream import is_stream
from postroom.errors import BrokerError, SettingsError

from . import absences, delays, old_data, topology
from .amqp.connection import AMQPConnection
from .confirms import ConfirmChannel, OutgoingMessage, PublishResult
from .connecting import CannotConnect, backoffs, log

# Limits for messages that are sent but not yet confirmed. Further messages wait.
MAX_UNCONFIRMED: Final = 2000
MAX_UNCONFIRMED_BYTES: Final = 8 * 2**20
# An orphan is a message that was still unconfirmed when its publisher gave up: its queue may have no leader. At the
# first limit, publishes to that queue fail at once. At the second, the connection is aborted, because RabbitMQ would
# soon stop reading from it.
ORPHANS_TO_FAIL: Final = 100
ORPHANS_TO_ABORT: Final = 300
# Seconds between attempts to connect: the minimum, and the maximum while publishes are waiting. The backoff is random
# between the two, so that the processes of a fleet do not all reconnect at once.
MIN_BACKOFF: Final = 0.25
MAX_BACKOFF_WHILE_WAITING: Final = 2.0
ELECTION_DELAY: Final = 0.5  # seconds in which a queue gets another leader
CLOSE_TIMEOUT: Final = 0.7
# Hosts limit the channels of a node or an account, some to 500 in all. Beyond this limit, idle channels are closed.
MAX_CHANNELS: Final = 8
TRIM_INTERVAL: Final = 1.0  # seconds between attempts to close surplus channels that were busy

CLOSED: Final = "the connection was closed by this program"
BLOCKED: Final = "it is low on memory or disk and has stopped all publishers"

# The states of a ``BatchMessage``. A message that is SENT or UNKNOWN may have reached its queue.
UNSENT, SENT, CONFIRMED, FAILED, UNKNOWN = range(5)


def channel_limit(connection: AMQPConnection) -> int:
    """Returns how many idle channels a publisher keeps. It leaves half of ``channel_max`` to declarations."""
    return min(MAX_CHANNELS, max(1, connection.max_channels // 2))


class BatchMessage(OutgoingMessage, eq=False, kw_only=True):
    """One message of a ``PublishBatch``. ``state`` is one of the constants above, and ``why`` explains FAILED and
    UNKNOWN. ``channel`` is the channel that it was sent on. ``again`` is true for its second attempt."""

    call: PublishBatch
    state: int = UNSENT
    why: str = ""
    again: bool = False
    channel: ConfirmChannel | None = None


class PublishBatch(Struct, eq=False):
    """A batch of messages for one queue. The publishing thread waits until all are settled or the deadline passes.
    ``sender`` is set once the batch is submitted, and ``why`` explains a delay."""

    queue: str
    delayed: bool
    keys: bool  # some messages have keys, and go to shards
    timeout: float
    deadline: float  # ``Sender._postpone`` may move it
    left: int  # the number of unsettled items
    settled: Gate  # opens when all items are settled
    items: list[BatchMessage] = []
    urgent: set[str] = set()  # the queues or shards for which it has urgent events
    sender: Sender | None = None
    given_up: bool = False  # none of its items is sent from now on
    why: str = ""

    @property
    def rungs(self) -> int:
        """The number of delay queues that its messages need. They all have the same delay."""
        return delays.rungs_needed(self.items[0].exchange)

    def settle(self, item: BatchMessage, state: int, why: str) -> None:
        """Gives an item its final state (CONFIRMED, FAILED or UNKNOWN). The last item wakes the publishing thread."""
        item.state, item.why = state, why
        self.left -= 1
        if self.left == 0:
            self.settled.open()


class BatchSlice(Struct, eq=False):
    """Items of one call that wait together, in order."""

    call: PublishBatch
    items: list[BatchMessage]

    def fail(self, why: str) -> None:
        for item in self.items:
            self.call.settle(item, FAILED, why)


class _SenderQueue:
    """The sender's state for one queue. ``scheduled`` is true while it is in ``Sender._ready`` or being prepared."""

    def __init__(self) -> None:
        self.waiting: deque[BatchSlice] = deque()
        self.retried = 0  # how many parts at the front of ``waiting`` are retries
        self.scheduled = False
        self.declared = False
        self.sharded = False  # its delayed events reach their shards
        self.urgent: dict[str, bool] = {}  # by queue or shard: whether it has an urgent queue
        self.channel: ConfirmChannel | None = None


class Sender:
    """Sends messages and tracks their confirms. The service thread calls ``submit`` and ``forget``, and the rest runs
    on the loop. ``_lock`` guards the queues, and makes it atomic to mark an item SENT, number it and write it."""

    def __init__(self, loop: asyncio.AbstractEventLoop, connect: Callable[[], Awaitable[AMQPConnection]]) -> None:
        self._loop = loop
        self._connect = connect
        self._lock = new_lock()
        self._connection: AMQPConnection | None = None
        self._queues: dict[str, _SenderQueue] = {}
        self._ready: deque[_SenderQueue] = deque()  # queues with messages to send, served round-robin
        self._preparing: set[_SenderQueue] = set()  # queues that are being declared, or whose channel is being opened
        self._will_trim = False  # a call of ``_trim`` is scheduled
        self._rungs = 0  # the number of delay queues that are declared
        self._closed = False
        # Running totals, whose difference is in flight. Only the loop changes the settled totals.
        self._written = self._written_bytes = 0
        self._settled = self._settled_bytes = 0
        self._will_write = False  # a call of ``write`` is scheduled
        self._wanted = asyncio.Event()  # a publish is waiting for a connection
        self._background = BackgroundTasks(loop)

    def submit(self, calls: Sequence[PublishBatch]) -> None:
        """Queues the calls' messages, and immediately sends as many as possible."""
        with self._lock:
            for call in calls:
                call.sender = self
                part = BatchSlice(call, call.items)
                if self._closed:
                    part.fail(CLOSED)
                else:
                    queue = self._queues.get(call.queue) or self._queues.setdefault(call.queue, _SenderQueue())
                    queue.waiting.append(part)
                    self._schedule(queue)
            self._write()
            if self._connection is None and not self._closed:
                self._loop.call_soon_threadsafe(self._wanted.set)

    def forget(self, call: PublishBatch) -> None:
        """Drops a call whose publisher has given up waiting."""
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._forget, call)

    @property
    def blocked(self) -> bool:
        """Whether RabbitMQ has blocked the connection because of a memory or disk alarm."""
        return self._connection is not None and self._connection.blocked

    # Writing: with the lock, on any thread

    def _schedule(self, queue: _SenderQueue) -> None:
        if not queue.scheduled:
            queue.scheduled = True
            self._ready.append(queue)

    def _room(self) -> int:
        """Returns how many more messages may be sent before confirms must arrive."""
        if self._written_bytes - self._settled_bytes >= MAX_UNCONFIRMED_BYTES:
            return 0
        return MAX_UNCONFIRMED - (self._written - self._settled)

    def _write(self) -> None:
        """Sends as many waiting messages as the limits allow, round-robin by queue, in one system call. Starts to
        prepare the queues that are not ready. If the connection is dead, the messages wait for the next one."""
        connection = self._connection
        if connection is None or not connection.alive or connection.blocked:
            return
        pieces: list[bytes] = []
        sent: list[tuple[_SenderQueue, BatchSlice]] = []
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
                self._loop.call_soon_threadsafe(
                    lambda unprepared: self._background.start(self._prepare(unprepared)), queue
                )
        if pieces and not connection.write(pieces):
            # The connection is dead, but no byte was sent. So everything can safely be sent on the next one.
            for queue, part in reversed(sent):
                for item in part.items:
                    item.state = UNSENT
                    self._written_bytes -= len(item.body)
                self._written -= len(part.items)
                queue.waiting.appendleft(part)
                self._schedule(queue)
            self._connection = None
            self._loop.call_soon_threadsafe(connection.abort, "its socket accepts no more data")

    def _is_open(self, queue: _SenderQueue, call: PublishBatch) -> bool:
        """Returns whether the queue has a usable channel, and everything that the call needs is declared."""
        channel = queue.channel
        if not queue.declared or channel is None or not channel.open or channel.orphans >= ORPHANS_TO_FAIL:
            return False
        if call.urgent and not call.urgent <= queue.urgent.keys():
            return False
        return not call.delayed or call.rungs <= self._rungs

    def _number(self, queue: _SenderQueue, pieces: list[bytes]) -> list[tuple[_SenderQueue, BatchSlice]]:
        """Marks as many items of the queue's first part as fit as SENT, and appends their frames to ``pieces``.
        Returns the part to send, or nothing if it is refused or its publisher has given up."""
        part = queue.waiting.popleft()
        channel = queue.channel
        assert channel is not None
        queue.retried = 0
        if refusal := channel.refusal(part.items):
            self._loop.call_soon_threadsafe(part.fail, refusal)
            return []
        if part.call.delayed and part.call.keys and not queue.sharded:
            for item in part.items:
                item.key = topology.queue_of(item.key)
        if part.call.urgent and not all(queue.urgent[target] for target in part.call.urgent):
            for item in part.items:
                item.key = item.key.replace(topology.URGENT, "")
        item_count = 0
        size = 0
        byte_limit = MAX_UNCONFIRMED_BYTES - (self._written_bytes - self._settled_bytes)
        for item in part.items[: self._room()]:
            if size >= byte_limit:
                break
            item.state, item.channel = SENT, channel
            size += len(item.body)
            item_count += 1
        if part.call.given_up:  # at this very moment: see Publisher._give_up
            for item in part.items[:item_count]:
                item.state = UNSENT
            return []
        if item_count < len(part.items):
            queue.waiting.appendleft(BatchSlice(part.call, part.items[item_count:]))
            part = BatchSlice(part.call, part.items[:item_count])
        pieces += channel.frames(part.items)
        self._written += item_count
        self._written_bytes += size
        return [(queue, part)]

    def write(self) -> None:
        self._will_write = False
        with self._lock:
            self._write()

    # The connection

    async def run(self) -> None:
        """Connects, and reconnects after every failure, until the task is cancelled."""
        idle_backoff = backoffs()
        busy_backoff = backoffs(MAX_BACKOFF_WHILE_WAITING)
        logged_error = ""
        while True:
            started = time.monotonic()
            try:
                connection = await self._connect()
                await self._use(connection)
            except (BrokerError, SettingsError) as error:
                if str(error) != logged_error:
                    logged_error = str(error)
                    log.warning("%s", logged_error)
                self._record_connection_error(error)
            else:
                if logged_error:
                    log.info("connected to RabbitMQ again")
                idle_backoff = backoffs()
                busy_backoff = backoffs(MAX_BACKOFF_WHILE_WAITING)
                logged_error = ""
                why = await asyncio.shield(connection.lost)
                self._lose()
                log.warning(
                    "the publishing connection to RabbitMQ was lost: %s. Postroom reconnects automatically", why
                )
            await self._back_off(started, next(idle_backoff), next(busy_backoff))

    async def close(self) -> None:
        """Disconnects, and fails the messages that were not sent. Those that are still unconfirmed become UNKNOWN."""
        self._background.cancel()
        with self._lock:
            self._closed = True
            connection = self._connection
        self._fail(list(self._queues.values()))
        deadline = self._loop.time() + CLOSE_TIMEOUT
        if connection is not None:
            await connection.close(timeout=CLOSE_TIMEOUT)
        await self._background.wait(deadline - self._loop.time())

    async def _use(self, connection: AMQPConnection) -> None:
        try:
            await topology.declare_exchanges(connection)
        except BaseException:
            connection.abort("the connection could not be prepared")
            raise
        connection.on_unblocked = self.write
        connection.on_progress = self._postpone
        with self._lock:
            self._connection = connection
            self._write()
        self._background.start(old_data.free(connection, lambda _: self._connect()))

    def _lose(self) -> None:
        """Resets the state after a lost connection. Sent items are settled already, and unsent ones keep waiting."""
        with self._lock:
            self._connection, self._rungs = None, 0
            for queue in self._queues.values():
                queue.channel, queue.declared = None, False
                queue.urgent.clear()

    def _record_connection_error(self, error: Exception) -> None:
        """Records the connection error in all waiting calls, and fails them if the error is permanent."""
        permanent = not isinstance(error, CannotConnect) or error.permanent
        with self._lock:
            for queue in self._queues.values():
                for part in queue.waiting:
                    part.call.why = str(error)
        if permanent:
            self._fail(list(self._queues.values()))

    def _fail(self, queues: list[_SenderQueue], why: str = "") -> None:
        with self._lock:
            waiting = [part for queue in queues for part in queue.waiting]
            for queue in queues:
                queue.waiting.clear()
        for part in waiting:
            part.fail(why or part.call.why or CLOSED)

    async def _back_off(self, started: float, idle_delay: float, busy_delay: float) -> None:
        """Sleeps for ``busy_delay`` seconds, and at least until ``MIN_BACKOFF`` after the last attempt ``started``.
        Then sleeps for up to ``idle_delay`` more while no publish is waiting."""
        self._wanted.clear()
        await asyncio.sleep(max(busy_delay, started + MIN_BACKOFF - time.monotonic()))
        if any(queue.waiting for queue in self._queues.copy().values()):
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(idle_delay):
                await self._wanted.wait()

    # Channels

    async def _prepare(self, queue: _SenderQueue) -> None:
        """Declares the queue and opens its channel. Then sends its waiting messages, or fails them after an error."""
        connection = self._connection
        failure = ""
        with self._lock:
            calls = [part.call for part in queue.waiting]
        if connection is not None and calls:
            self._preparing.add(queue)
            try:
                await self._open(queue, connection, calls)
            except BrokerError as error:
                failure = str(error)
            self._preparing.remove(queue)
        if failure and connection is self._connection and connection is not None and connection.alive:
            self._fail([queue], failure)
        with self._lock:
            self._ready.append(queue)
            self._write()

    async def _open(self, queue: _SenderQueue, connection: AMQPConnection, calls: list[PublishBatch]) -> None:
        """Declares everything that these calls need, and opens a channel for the queue. Raises BrokerError."""
        channel = queue.channel
        if channel is not None and channel.open and channel.orphans >= ORPHANS_TO_FAIL:
            raise BrokerError(
                f"RabbitMQ has not confirmed {channel.orphans} earlier jobs: the queue may have no leader"
            )
        known_urgent = len(queue.urgent)
        if not queue.declared:
            await topology.declare_queue(connection, calls[0].queue)
            if any(call.keys for call in calls):
                queue.sharded = await topology.declare_shards(connection, calls[0].queue)
        for target in {target for call in calls for target in call.urgent} - queue.urgent.keys():
            queue.urgent[target] = await topology.declare_urgent(connection, target)
        rungs = max((call.rungs for call in calls if call.delayed), default=0)
        if rungs > self._rungs:
            await delays.declare_ladder(connection, rungs)
        channel = queue.channel  # it may have been closed meanwhile to make room
        if channel is None or not channel.open:
            self._make_room(connection)
            channel = await self._new_channel(connection)
        has_declared = not queue.declared or len(queue.urgent) > known_urgent or rungs > self._rungs
        if has_declared and not is_stream(calls[0].queue):
            await absences.announce(connection, _queues_used(calls, rungs))
        if connection is self._connection:
            queue.channel, queue.declared = channel, True
            self._rungs = max(self._rungs, rungs)

    def _postpone(self) -> None:
        """Starts the timeout again for the calls that wait for declarations, because RabbitMQ has just answered a
        step of creating a queue. A first publish may need dozens of new queues, which take long on a slow disk."""
        now = time.monotonic()
        with self._lock:
            for queue in self._preparing:
                for part in queue.waiting:
                    part.call.deadline = now + part.call.timeout

    async def _new_channel(self, connection: AMQPConnection) -> ConfirmChannel:
        return await ConfirmChannel.on(connection, self._lock, self.settled)

    def _is_idle(self, channel: ConfirmChannel) -> bool:
        return channel.idle

    def _make_room(self, connection: AMQPConnection) -> None:
        """Closes some of the idle channels, if there are too many. Tries again later if too few are idle."""
        with self._lock:
            opened = [(queue, queue.channel) for queue in self._queues.values() if queue.channel is not None]
            surplus = len(opened) + len(self._preparing) - channel_limit(connection)
            if surplus > 0:
                idle = [(queue, channel) for queue, channel in opened if self._is_idle(channel)]
                for queue, channel in random.sample(idle, min(surplus, len(idle))):
                    self._background.start(channel.close())
                    queue.channel = None
                if surplus > len(idle) and not self._will_trim:
                    self._will_trim = True
                    self._loop.call_later(TRIM_INTERVAL, self._trim)

    def _trim(self) -> None:
        self._will_trim = False
        connection = self._connection
        if connection is not None and not self._closed:
            self._make_room(connection)

    # Settling

    def settled(self, item: BatchMessage, outcome: PublishResult) -> None:
        """Settles an item with the result that its ``ConfirmChannel`` reports. A refused item is retried once, and so
        is an unroutable one, after its queue is declared again."""
        call, channel = item.call, item.channel
        assert channel is not None
        if item.state != SENT:  # _forget has made it an orphan, or _write has reset it
            channel.orphans -= 1
            return
        self._count_settled(item)
        if outcome is PublishResult.CONFIRMED:
            call.settle(item, CONFIRMED, "")
        elif outcome is PublishResult.LOST:
            call.settle(item, UNKNOWN, f"{channel.end} before RabbitMQ confirmed")
        elif outcome is PublishResult.REFUSED:
            self._refused(item, channel)
        elif item.again:
            call.settle(
                item,
                FAILED,
                "RabbitMQ has no such queue: it was deleted, or this account may not create it (postroom declare)",
            )
        else:  # the queue or its binding was deleted: declare it again, once
            item.returned = False
            self._queues[call.queue].declared = False
            self._queues[call.queue].urgent.clear()
            self._rungs = 0 if call.delayed else self._rungs
            self._retry(item)

    def _refused(self, item: BatchMessage, channel: ConfirmChannel) -> None:
        """Retries a nacked item on a new channel after ``ELECTION_DELAY``, or fails it if that was its second
        attempt. A channel that was opened while a cluster node died may keep looking for the queue's leader on that
        node, and RabbitMQ then nacks everything on the channel."""
        queue = self._queues[item.call.queue]
        with self._lock:
            if queue.channel is channel:
                queue.channel = None
        if self._is_idle(channel) and channel.open:
            self._background.start(channel.close())
        if item.again:
            item.call.settle(item, FAILED, PublishResult.REFUSED.value)
        else:
            item.state = UNSENT
            self._loop.call_later(ELECTION_DELAY, self._retry, item)

    def _retry(self, item: BatchMessage) -> None:
        """Sends the item again, ahead of the messages that have not been sent yet."""
        item.again, item.state = True, UNSENT
        with self._lock:
            queue = self._queues[item.call.queue]
            queue.retried = min(queue.retried, len(queue.waiting))
            queue.waiting.insert(queue.retried, BatchSlice(item.call, [item]))
            queue.retried += 1
            self._schedule(queue)
            self._write()

    def _count_settled(self, item: BatchMessage) -> None:
        self._settled += 1
        self._settled_bytes += len(item.body)
        if self._ready and not self._will_write:
            self._will_write = True
            self._loop.call_soon(self.write)

    def _forget(self, call: PublishBatch) -> None:
        """Drops the unsent items of an abandoned call, and counts its unconfirmed items as orphans. Aborts the
        connection if the queue's channel has more than ``ORPHANS_TO_ABORT``."""
        for item in call.items:
            if item.state == SENT:
                item.state = UNKNOWN
                self._count_settled(item)
                assert item.channel is not None
                item.channel.orphans += 1
        with self._lock:
            queue = self._queues.get(call.queue, _SenderQueue())
            queue.waiting = deque(part for part in queue.waiting if not part.call.given_up)
            connection, channel = self._connection, queue.channel
        if connection is not None and channel is not None and channel.orphans > ORPHANS_TO_ABORT:
            connection.abort(
                f"RabbitMQ did not confirm {channel.orphans} jobs of {call.queue!r}: it may have no leader"
            )
        self.write()


def _queues_used(calls: list[PublishBatch], rungs: int) -> set[str]:
    """Returns the RabbitMQ queues by which other programs find the events of these calls to one queue."""
    queue = calls[0].queue
    names = {queue, *map(delays.rung, range(rungs))}
    for call in calls:
        if call.keys:
            names.add(topology.members(queue))
        if call.urgent:
            names.update(map(topology.urgent, [queue, *call.urgent]))
    return names
