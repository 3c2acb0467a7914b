"""The messages and signals between consumer and executor. They also share the memory of ``scoreboard.py``.

A message is MessagePack behind a four-byte length. *Down* is to the executor, *up* is to the consumer.
"""

import os
import signal
import socket
import threading
from collections.abc import Callable
from typing import Any, Literal

import msgspec
from msgspec import Struct, structs

from postroom.base.databases.connections import ConnectionPool, DatabaseKind
from postroom.base.policy.key_rules import KeyRules, Throttle
from postroom.base.policy.overlap import allows_overlap
from postroom.base.policy.report import ConsumerMoment
from postroom.base.policy.retry import Backoff
from postroom.base.policy.startup import PoolFlags, Startup
from postroom.base.policy.verdict import FailedAttempt, FailureKind
from postroom.base.schedules.schedule_times import ScheduleTimes
from postroom.base.settings import HistoryOptions
from postroom.base.system.windows import IS_WINDOWS
from postroom.base.text.advice import DeclaredBy, QueueTraits
from postroom.base.text.log_lines import LogStyle
from postroom.base.url import masked
from postroom.base.wire import headers as h
from postroom.base.wire.event import Progress
from postroom.base.wire.flow_queues import QueueRole
from postroom.base.wire.message import Headers, Message
from postroom.base.wire.steps import StepReport
from postroom.core.history.attempt import LogLine
from postroom.core.history.details import DetailRule
from postroom.core.queues.options import HandlerKind, HandlerOptions
from postroom.core.runtime.extension import QueuePolicy

lazy from .lifeline import exit_with_children

# Windows has neither signal. It runs no executor, but the system checks and the dashboard import this module.
SOFT_LIMIT = 0 if IS_WINDOWS else signal.SIGURG
"""The signal that makes an executor raise TimeLimitReached or EventCancelled in a handler. It is not SIGALRM, because
handlers use that and reset it to its default action, which ends the process. SIGURG is ignored by default."""

STACKS = 0 if IS_WINDOWS else signal.SIGUSR1
"""The signal that makes an executor write all stacks behind its scoreboard, even from within C. It reads them without
the GIL, which can crash a process whose threads are running. So the consumer sends it only if ``GetStacks`` gets no
answer."""


PROTOCOL = 40
"""The protocol's version. Increase it when the messages or the scoreboard change. If Postroom is upgraded while a
consumer runs, its new executors refuse to start, and the consumer exits. So every version must understand ``Start``
and ``StartFailed``."""


class Start(Struct, tag=1, array_like=True):
    """Down, first: the application to import, the settings from the consumer's flags, and the format of its log. A
    consumer that sends no ``protocol`` has version 1. With ``forks``, the consumer may ask for a ``Fork``.
    ``queues`` are those that the command names, if it names any. ``is_development`` asks for
    ``Declared.source_folders``, and for support of debuggers."""

    app: str
    flags: dict[str, str]
    path: list[str]
    foreground: bool
    log: LogStyle = LogStyle()
    protocol: int = 1
    forks: bool = False
    queues: list[str] = []
    pool: PoolFlags = PoolFlags()
    is_development: bool = False

    def __repr__(self) -> str:
        return masked(super().__repr__())


class JobDeclaration(Struct, frozen=True, array_like=True):
    """The options of ``Queue`` that a job on a shared queue has for itself."""

    version: int
    max_attempts: int
    backoff: Backoff
    retry_for: float | None = None


class QueueDeclaration(HandlerOptions, frozen=True, kw_only=True, array_like=True):
    """The options of a queue and its handler, as the consumer needs them. If jobs share the queue, ``jobs`` has
    their own."""

    name: str
    kind: HandlerKind
    max_attempts: int
    backoff: Backoff
    max_crashes: int
    max_bytes: int
    schedule: ScheduleTimes | None = None
    keys: KeyRules | None = None
    companions: tuple[str, ...] = ()
    policy: QueuePolicy = QueuePolicy()
    jobs: dict[str, JobDeclaration] | None = None
    tick_headers: Headers = msgspec.field(default_factory=dict)
    role: QueueRole = QueueRole.JOB
    declared_timeouts: dict[str, float] = msgspec.field(default_factory=dict)  # by the names of its jobs
    declared_by: DeclaredBy = DeclaredBy.JOB
    traits: QueueTraits = QueueTraits()
    retry_for: float | None = None
    detail_rules: dict[str, DetailRule] = msgspec.field(default_factory=dict)
    former_queues: tuple[str, ...] = ()
    has_schemas: bool = False  # whether the application uses django-tenants

    @property
    def ordered(self) -> bool:
        return self.keys is not None and self.keys.ordered

    @property
    def throttle(self) -> Throttle | None:
        return None if self.keys is None else self.keys.throttle

    @property
    def forbids_overlap(self) -> bool:
        """Whether it is periodic, and has not asked to run beside itself."""
        if self.schedule is None or self.policy.ticks_may_overlap:
            return False
        return not allows_overlap(self.concurrency, self.processes, self.keys)

    @property
    def runs_serially(self) -> bool:
        """Whether one slot is enough for it. That is not so for a flow, whose queue also has the other flows'
        events."""
        return self.forbids_overlap and not self.companions


class Declared(Struct, tag=2, array_like=True):
    """Up: what the application declares. ``queues`` have a handler, and ``project`` lists the application's packages.

    An extension must record the ending of an event if its queue is in ``on_buried``, or if it has one of
    ``on_buried_headers``. With ``has_burial_listeners``, the application wants to know of every dead letter, and with
    ``on_crash`` an extension wants to know of those that have killed their executor. ``fork_obstacle`` says why the
    process cannot be forked safely."""

    queues: list[QueueDeclaration]
    broker: str
    secrets: str | None
    without_worker: list[str] = []
    on_buried: list[str] = []
    on_crash: bool = False
    alerts: str | None = None
    project: list[str] = []
    on_buried_headers: list[str] = []
    fork_obstacle: str = ""
    startup: Startup = msgspec.field(default_factory=Startup)
    release: str = ""
    history: HistoryOptions = HistoryOptions()
    has_burial_listeners: bool = False
    database: DatabaseKind = DatabaseKind.NONE
    source_folders: list[str] = []
    environment: str | None = None
    management: str | None = None

    def __repr__(self) -> str:
        return masked(Struct.__repr__(structs.replace(self, alerts="***")))


class StartFailed(Struct, tag=3, array_like=True):
    """Up: the application cannot be imported. The text says why. ``outdated``: Postroom has been updated, so this
    consumer will get no further executors."""

    reason: str
    outdated: bool = False


class Starting(Struct, tag=28, array_like=True):
    """Up, after Serve: the handler of this queue starts now. An empty name means that no handler is starting."""

    queue: str


class HandlersFailed(Struct, tag=13, array_like=True):
    """Up, after Serve: the handlers of these queues cannot start, and why. If the other queues' handlers have
    started, the executor waits for a Serve that names only those. ``need_main_thread`` names the queues whose
    errors were raised because they did not start there."""

    reasons: dict[str, str]
    need_main_thread: list[str] = []


class Serve(Struct, tag=4, array_like=True):
    """Down: the queues that this executor serves, the most threads that their synchronous handlers share, and its
    number in its pool. ``is_shared`` means that a queue which is not thread-safe can be moved away from the others.
    ``PoolPlan`` explains the last two fields."""

    queues: list[str]
    threads: int | None
    index: int = 0
    is_shared: bool = False
    offers_main_thread: bool = False
    reports_database_use: bool = False


class Fork(Struct, tag=19, array_like=True):
    """Down, between Declared and Serve: make a copy of this process. The message carries the descriptors of the
    copy's socket and scoreboard. A copy that is no ``template`` goes on by sending Declared."""

    template: bool


class Forked(Struct, tag=20, array_like=True):
    """Up, as the first message of a copy."""

    pid: int


class Ready(Struct, tag=5, array_like=True):
    """Up: the handlers have started, and events may come. ``pools`` are those of the application's database."""

    pools: list[ConnectionPool] = []


class UsedDatabase(Struct, tag=29, array_like=True):
    """Up, once for each queue, at the latest before an outcome: its handler has used the application's database. On
    SQLite only writing counts."""

    queue: str


class NeedsOwnProcess(Struct, tag=33, array_like=True):
    """Up: a handler of this queue changes the working directory. The executor gives back all further events."""

    queue: str


class NeedsReplacement(Struct, tag=44, array_like=True):
    """Up: an event needs a thread on which another was interrupted. The executor gives back all further events."""


class ThreadHazard(Struct, tag=34, array_like=True):
    """Up: a warning that the application uses something that is not thread-safe."""

    text: str


class DebuggerStarted(Struct, tag=43, array_like=True):
    """Up, at most once: a handler has reached a breakpoint."""


class CountConnections(Struct, tag=30, array_like=True):
    """Down: ask the application's database for its connections. The executor answers ConnectionCount."""


class ConnectionCount(Struct, tag=31, array_like=True):
    """Up: the server accepts ``limit`` connections, of which ``free`` are left. Both are 0 if it has refused ours.
    If ``is_pooled``, a pooler such as PgBouncer is in between, whose own limit is unknown, and ``busy`` of its
    connections are in a transaction. SQLite has one ``free`` if another job may write now."""

    limit: int
    free: int
    is_pooled: bool = False
    busy: int = 0


class LogFailure(Struct, tag=32, array_like=True):
    """Down: pass this record of the consumer's log to the application's handlers."""

    level: int
    text: str
    traceback: str
    fields: dict[str, Any]


_OF_EARLIER_ATTEMPTS = frozenset({h.GENERATION, h.ATTEMPTS, h.SUSPECT})


class Item(Message, array_like=True, gc=False):
    """An event that is sent to the executor. Both sides identify it by ``place``, its index on the scoreboard."""

    place: int
    epoch: str = ""
    returns: int = 0

    @property
    def is_repeated(self) -> bool:
        return self.returns > 0 or not _OF_EARLIER_ATTEMPTS.isdisjoint(self.headers)


class RecordBurial(Struct, tag=27, array_like=True):
    """Down, to an executor that serves no queues: call ``on_ended`` of the extensions that store endings. It
    answers HooksDone."""

    queue: str
    item: Item


class CallHooks(Struct, tag=14, array_like=True):
    """Down, to an executor that serves no queues: call ``on_ended`` of the extensions that observe this dead
    letter. ``crashed`` says that it has just killed its executor. It answers HooksDone."""

    queue: str
    item: Item
    crashed: bool


class Announce(Struct, tag=21, array_like=True):
    """Down, to an executor that serves no queues: call the extensions' ``on_consumer``. It answers HooksDone."""

    moment: ConsumerMoment


class HooksDone(Struct, tag=15, array_like=True):
    """Up: the hooks have run. ``errors``: the tracebacks of those that raised."""

    errors: list[str]


class Work(Struct, tag=6, array_like=True):
    """Down: events of one queue, and how many of its events may run at a time from now on. For a batch handler they
    are one batch. With ``on_main_thread``, the first of them runs there. ``is_exclusive`` promises that no other
    event runs in the executor meanwhile."""

    queue: str
    items: list[Item]
    slots: int
    on_main_thread: bool = False
    is_exclusive: bool = False


class Done(Struct, tag=7, array_like=True):
    """Up: these events are consumed, in ``seconds`` altogether. ``memory`` is the executor's peak in bytes, or 0 if
    none of its queues has ``recycle_memory``. A request is reported alone, with its ``reply`` as JSON, and so is an
    event with ``steps``."""

    queue: str
    places: list[int]
    seconds: float
    memory: int
    reply: bytes | None = None
    steps: StepReport | None = None


class Failed(FailedAttempt, tag=8, array_like=True, kw_only=True):
    """Up: the one event in ``places`` was not consumed. ``needs_main_thread`` means that Python or a library raised
    the error because the handler was not on the main thread. ``memory`` is as in ``Done``. With ``hold``, the event's
    key or queue waits for ``after`` seconds too. ``is_lock_conflict`` means that SQLite gave up waiting for a
    lock. ``is_excusable`` means that a timeout has caused it, so a blocked event loop may excuse it.
    ``is_paused`` means that a pause has postponed it, which is neither a failure nor a success. ``cost`` has been
    computed for an event that was ``UNCOSTED``."""

    queue: str
    places: list[int]
    needs_main_thread: bool = False
    memory: int = 0
    hold: bool | Literal["queue"] = False
    is_lock_conflict: bool = False
    is_excusable: bool = False
    is_paused: bool = False
    cost: float = 0.0

    @property
    def has_done_no_work(self) -> bool:
        return self.kind is FailureKind.UNCOSTED or (self.is_paused and not self.checkpointed)


class Stop(Struct, tag=9, array_like=True):
    """Down: start no more events, finish the running ones, and exit. With ``shutdown``, the consumer stops too."""

    shutdown: bool = False


class GaveBack(Struct, tag=10, array_like=True):
    """The executor's answer to ``Stop`` or ``Recall``: it has not started these events and will not run them."""

    places: list[int]


class Recall(Struct, tag=11, array_like=True):
    """Down: give back the events of this queue that have not started."""

    queue: str


class GetStacks(Struct, tag=16, array_like=True):
    """Down: send the stack traces of the running handlers. An executor that holds the GIL in C does not answer."""


class Interrupted(Struct, tag=25, array_like=True):
    """Down, with each signal ``SOFT_LIMIT``, whose handler cannot run while the main thread waits in C."""


class Stacks(Struct, tag=17, array_like=True):
    """Up, after GetStacks: the stacks of the handlers that run, by the places of their events."""

    stacks: dict[int, str]


class Progressed(Struct, tag=18, array_like=True):
    """Up: progress reports, each with its event's queue and id. A report may arrive after the event's outcome."""

    events: list[tuple[str, str, Progress]]


class Logged(Struct, tag=22, array_like=True):
    """Up: for each attempt, the ids of its events and its new log lines. They arrive before its outcome."""

    queue: str
    lines: list[tuple[list[str], list[LogLine]]]


class DrainOutboxes(Struct, tag=23, array_like=True):
    """Down, to an executor that is ready: publish the outboxes' rows for these queues. It answers OutboxesDrained."""

    queues: list[str]


class OutboxesDrained(Struct, tag=24, array_like=True):
    """Up: the broker has all of these rows, unless there is a ``problem``."""

    problem: str


class ForwardLeftovers(Struct, tag=40, array_like=True):
    """Down, to an executor that is ready: forward what waits in the outboxes, as the relay with this name."""

    relay: str


class CleanUp(Struct, tag=41, array_like=True):
    """Down, to an executor that is ready: delete what has expired. It sends CleanedUp if it gets to the end."""


class CleanedUp(Struct, tag=42, array_like=True):
    """Up: a cleanup has ended."""


READ_AT_ONCE = 1 << 16
"""Bytes to read from the socket. From 128 KiB on, malloc would map fresh memory for each read."""

Down = (
    Start
    | Serve
    | Work
    | Stop
    | Recall
    | RecordBurial
    | CallHooks
    | GetStacks
    | Fork
    | Announce
    | DrainOutboxes
    | ForwardLeftovers
    | CleanUp
    | Interrupted
    | CountConnections
    | LogFailure
)
Up = (
    Declared
    | StartFailed
    | Starting
    | HandlersFailed
    | Ready
    | Done
    | Failed
    | GaveBack
    | HooksDone
    | Stacks
    | Progressed
    | Forked
    | Logged
    | OutboxesDrained
    | CleanedUp
    | UsedDatabase
    | ConnectionCount
    | NeedsOwnProcess
    | NeedsReplacement
    | ThreadHazard
    | DebuggerStarted
)

_encode_into = msgspec.msgpack.Encoder().encode_into


def frame(message: Down | Up) -> bytearray:
    """Encodes a message for the socket, with its length prefix."""
    data = bytearray(4)
    _encode_into(message, data, 4)
    data[:4] = (len(data) - 4).to_bytes(4, "little")
    return data


class Frames:
    """Decodes the bytes from a socket into messages. ``kind`` is ``Down`` or ``Up``."""

    def __init__(self, kind: Any) -> None:
        self._buffer = bytearray()
        self._decode = msgspec.msgpack.Decoder(kind).decode

    def feed(self, data: bytes) -> list[Any]:
        """Buffers received bytes, and returns the messages that they complete."""
        buffer = self._buffer
        buffer += data
        messages = []
        start = 0
        while len(buffer) - start >= 4:
            end = start + 4 + int.from_bytes(buffer[start : start + 4], "little")
            if len(buffer) < end:
                break
            messages.append(self._decode(memoryview(buffer)[start + 4 : end]))
            start = end
        del buffer[:start]
        return messages


def sender(sock: socket.socket) -> Callable[..., None]:
    """Returns a thread-safe function that sends messages to the consumer, and blocks if the consumer reads slowly.
    It exits the process if the consumer is gone, or if it is called in a child that the application has forked."""
    lock = threading.Lock()
    pid = os.getpid()

    def send(*messages: Up) -> None:
        if os.getpid() != pid:
            os._exit(0)
        data = b"".join(map(frame, messages))
        with lock:
            try:
                sock.sendall(data)
            except ConnectionError:  # the consumer is gone
                exit_with_children()
            except OSError:  # the application has closed our socket
                os._exit(1)

    return send
