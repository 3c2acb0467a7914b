"""The extension protocol: the hooks through which the core calls a feature or the application's middleware.

An extension overrides the hooks that it needs, and the core calls no others. On the way of an event these are::

    around_delivery
    ├── load_context                first, and once for a batch
    ├── admit                       before the payload is decoded
    ├── wrap                        the extensions' wrappers, and within them the handler
    │   └── around_thread           if an async handler hands a call to a thread
    ├── on_result                   if somebody waits for what the handler has returned
    ├── on_failure                  if any of the above has raised
    └── on_ended                    if the event is dropped because of that

    around_burial                   later, in a process that runs no handlers
    └── on_ended

Where several extensions surround something, the first one is the outermost. ``extensions`` defines their order.
"""

from collections.abc import Callable, Coroutine, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from datetime import datetime
from typing import TYPE_CHECKING, Any
lazy import asyncio

from msgspec import Struct

from postroom.base.databases.batches import Batches
from postroom.base.settings import Settings
from postroom.base.signals import Bury
from postroom.base.wire.message import Headers, Message
from postroom.base.wire.states import CancelOutcome
from postroom.base.wire.tenants import NO_TENANT, Tenant

from .attempt import Attempt
from .ending import Ending, Interest

if TYPE_CHECKING:
    from postroom.base.finding import Finding  # a process that only publishes does not need these
    from postroom.base.policy.report import ConsumerMoment
    from postroom.base.policy.startup import PoolFlags, Startup
    from postroom.base.policy.verdict import FailedAttempt
    from postroom.brokers.base import Broker

    from .erasure import Erasure

Chore = Callable[[], Batches]
"""A piece of housekeeping."""

Handler = Callable[[Attempt], Any]
"""Runs an attempt and returns the handler's result. It is a coroutine function if the handler is async."""


class ContextGone(Bury):
    """The context in which an event was published no longer exists, so none of its code may run."""


class CancelRequest(Struct, frozen=True):
    """A request to cancel an event. ``job`` is set if the caller has named one job of a shared queue. A command or
    the dashboard gives its ``broker``: such a request joins no transaction. ``erasure`` is set for ``postroom
    erase``. ``tenant`` is the caller's, and ``event_id`` is whole."""

    queue: str
    event_id: str
    running: bool = False
    connection: Any = None
    job: str = ""
    broker: Broker | None = None
    erasure: Erasure | None = None
    tenant: Tenant = NO_TENANT


class PlannedSchedule(Struct):
    """A schedule, as ``postroom schedule`` lists it.

    ``latest`` is the time of its latest event, or None if there was none. ``next`` is None if it is paused. ``name``
    is None for a schedule of ``assign_queue``. ``problem`` says why it cannot publish its events. ``event``
    is the id of its latest event, if its queue has other events too. ``origin`` says where a stored one was set.
    """

    queue: str
    schedule: str
    latest: datetime | None
    next: datetime | None
    name: str | None = None
    problem: str = ""
    event: str = ""
    origin: str = ""


class ScheduledCall(Struct, frozen=True):
    """The call that the stored schedule ``name`` enqueues. ``job`` is the name that it has stored. ``message``
    returns the call's event, and raises what the schedule would fail with."""

    name: str
    job: str
    is_paused: bool
    message: Callable[[], Message]


class PoolRequest(Struct, frozen=True, kw_only=True):
    """The pool that an extension asks the planner for. The largest request of the pool's queues holds."""

    processes: int | None = None
    """The number of single-threaded executors, by default one for each core."""
    threads: int | None = None
    """If set, the pool is one executor with so many threads, whatever size the command gives it."""


class QueuePolicy(Struct, frozen=True, kw_only=True):
    """How a consumer runs a queue, beyond the options of ``assign_queue``. Only an extension can set these
    properties. Each is independent of the others, and the defaults are those of an ordinary queue.

    All but ``delays_shutdown``, ``handles_last_crash`` and the last three exist only to behave like Celery's worker,
    and are set in ``celery/``. Do not add more of that kind."""

    requested_pool: PoolRequest | None = None
    """The queue shares one pool with the others that request one. If the command gives a size, all queues
    share it."""
    stays_in_pool: bool = False
    """The queue is not moved if an event turns out not to be thread-safe, or if its start kills an executor."""
    may_take_last_thread: bool = False
    """The queue may occupy a whole pool, however long its events take."""
    needs_main_process: bool = False
    """Its executors are the process of ``Startup.main_process``, or forks of it."""
    awaits_predecessor: bool = False
    """A single-threaded executor starts to serve only after the one that it replaces has exited."""
    stops_at_memory_limit: bool = False
    """An executor starts no event beyond ``recycle_memory``, even while its successor is not ready."""
    reuses_interrupted_thread: bool = False
    """A thread on which an event was interrupted runs further events if it cannot be replaced."""
    ticks_may_overlap: bool = False
    """Its schedule publishes an event even if the previous one is unfinished."""
    recycle_counts_all: bool = False
    """``recycle_events`` counts the events of all queues in an executor, not only those of this queue."""
    delays_shutdown: bool = False
    """A shutdown waits for the running events however long they take, unless the command gives a grace period."""
    records_starts: bool = False
    """The broker records each start. An event that may have started, and has no outcome, always gets the header
    ``CRASHES``, so that its handler can decide whether to run it again. It is never quarantined. An event that
    is cancelled or buried, and not by its handler's own ``Drop`` or ``Bury``, is passed to ``on_ended`` first."""
    handles_last_crash: bool = False
    """An event that a crash would bury is delivered once more, with the header ``EXHAUSTED``, so that its handler can
    handle the failure. It is buried if that delivery crashes too."""
    start_intervals: dict[str, float] = {}
    """The seconds between two starts in one consumer, by the events' name."""
    sets_time_limits: bool = False
    """The handler sets each event's time limit, so an event may have one although the queue has no ``timeout``."""
    logs_failures: bool = False
    """The extension reports failures to the application's log itself, so the consumer does not forward its own."""
    sibling_prefix: str = ""
    """Publishers may create any queue whose name begins with this, and the consumer warns if nobody serves one."""
    decodes_on_loop: bool = False
    """Decoding an event runs none of the application's validators or upgrades, which could block. An async handler
    therefore opens an event that has an extension's header on the event loop, with ``Extension.admit_async``."""
    buries_failed_batches: bool = False
    """A batch that raises an error or exceeds its time limit is neither split nor retried: its unfinished events are
    buried. A signal, such as ``Retry``, applies to them all. After a crash the batch runs again like any other."""
    is_scheduler: bool = False
    """Its handler only enqueues what a schedule has made due, so it must not wait for the events of other queues."""


class Extension:
    """The base class of extensions. One instance serves all queues and threads of a process."""

    # In a process that publishes

    may_block_publish = True
    """Whether ``around_publish`` may wait for something, so that async code must call it on a thread."""

    def context_headers(self) -> Headers:
        """Returns the headers that give a new event the caller's context. Unlike ``around_publish``, it always runs
        in the caller's own thread or task."""
        return {}

    def with_context[T](self, start: Callable[[], Coroutine[Any, Any, T]]) -> Callable[[], Coroutine[Any, Any, T]]:
        """Returns a function that awaits ``start()`` where ``context_headers`` are those of the async code that calls
        this. Override it if they depend on more than context variables."""
        return start

    def uses_local_times(self) -> bool:
        """Returns whether a ``datetime`` without a time zone means the process's local time in this application."""
        return False

    def time_zone(self) -> str:
        """Returns the name of the project's time zone, or an empty string if this extension knows none."""
        return ""

    def on_connect(self, settings: Settings, broker: Broker) -> None:
        """Inspects the broker before this process first uses it. Raise SettingsError to refuse it."""

    def around_publish(self, queue: str, messages: list[Message]) -> AbstractContextManager[object]:
        """Returns a context manager that surrounds a publish. It may add headers to the messages."""
        return nullcontext()

    def on_published(self, messages: Sequence[Message], is_forwarded: bool) -> None:
        """Reacts to events of the ``queue`` of this ``Builtin`` that the broker has confirmed. ``is_forwarded`` says
        that they come from an outbox. It may be called twice for one event. Raises PublishUnknown."""

    def on_written(self, messages: Sequence[Message], transaction: Any, results_table: str) -> None:
        """Reacts to events of the ``queue`` of this ``Builtin`` that were written into a ``Transaction``, if its
        database has the table ``results``. ``results_table`` is the table's name there."""

    def cancel(self, request: CancelRequest, proceed: Callable[[], CancelOutcome]) -> CancelOutcome:
        """Wraps a cancellation that needs more than the deletion of the event, which is what ``proceed`` does."""
        return proceed()

    # In a process that runs handlers

    def on_startup(self, startup: Startup, flags: PoolFlags) -> None:
        """Prepares a process that has imported the application for a consumer, before its queues and their options
        are read. It may change ``startup``."""

    def declare(self, queue: str) -> None:
        """Assigns a handler to a queue that the command names and that has none, if it belongs to this extension."""

    def policy(self, queue: str) -> QueuePolicy | None:
        """Returns how a consumer runs the queue, if it belongs to this extension and is not run like any other."""
        return None

    def before_serving(self, queues: Sequence[str]) -> None:
        """Inspects the queues of a consumer once they are declared, before any executor is forked."""

    def around_serving(self, queues: Sequence[str], index: int) -> AbstractContextManager[object]:
        """Returns a context manager that surrounds the work of an executor for these queues. ``index`` is its number
        in its pool, from 0, which passes to its successor."""
        return nullcontext()

    def on_consumer(self, moment: ConsumerMoment) -> None:
        """Reacts to the consumer being ready, stopping or stopped. It is called once for each moment, in the main
        process if there is one, and otherwise in a process that runs no handlers."""

    def check(self, queue: str) -> None:
        """Raises DeclarationError if the queue's handler cannot run in this application. Called after the import."""

    def before_fork(self) -> None:
        """Closes the connections that the application's import has opened, so that executors can be forked."""

    def around_start(self) -> AbstractContextManager[object]:
        """Returns a context manager that surrounds the start of a handler class or a lifespan, and again its stop."""
        return nullcontext()

    def wrap(self, queue: str, handler: Handler) -> Handler:
        """Returns the wrapper that runs in the place of ``handler``. Called when the queue's handler starts. An
        extension for all queues is called again if another one is added later."""
        return handler

    def around_delivery(self, queue: str) -> AbstractContextManager[object]:
        """Returns a context manager that surrounds everything that is done for an event or a batch."""
        return nullcontext()

    def around_thread(self) -> AbstractContextManager[object]:
        """Returns a context manager for a call that async code hands to the loop's default executor, as with
        ``asyncio.to_thread``. This method runs in the calling task, and the result is entered on the thread."""
        return nullcontext()

    def load_context(self, queue: str, message: Message) -> None:
        """Loads into context variables what the event's ``context_headers`` name, before any of its code runs. Raises
        ContextGone, which buries the event. Any other exception fails it as if its handler had raised it."""

    async def load_context_async(self, queue: str, message: Message) -> None:
        """Does what ``load_context`` does, for an async handler. Override both or neither."""

    def around_context(self) -> AbstractContextManager[object]:
        """Returns a context manager that applies what ``load_context`` has loaded to the calling thread or task. It
        surrounds the decoding, ``on_ended``, and each task that Postroom starts for a synchronous handler."""
        return nullcontext()

    def has_begun(self, queue: str, message: Message) -> bool:
        """Returns whether an event that has expired must run nevertheless, because it continues earlier work."""
        return False

    def admit(self, queue: str, message: Message) -> None:
        """Inspects an event before it is decoded. An exception fails the event as if its handler had raised it."""

    async def admit_async(self, queue: str, message: Message) -> None:
        """Calls ``admit`` on a thread, for a queue with ``decodes_on_loop``. Override it beside ``admit`` if the
        usual case needs no thread."""
        await asyncio.to_thread(self.admit, queue, message)

    def on_result(self, attempt: Attempt, result: Any) -> None:
        """Receives what the handler has returned for an event whose result somebody waits for."""

    async def on_result_async(self, attempt: Attempt, result: Any) -> None:
        """Calls ``on_result`` on a thread, for an async handler. Override it beside ``on_result`` if the usual case
        needs no thread."""
        await asyncio.to_thread(self.on_result, attempt, result)

    def on_failure(self, queue: str, message: Message, error: BaseException, failed: FailedAttempt) -> None:
        """Reacts to an event that was not consumed, before the consumer decides whether it is retried. If it cannot,
        it may raise Retry, which then becomes the outcome."""

    def maintain(self, queue: str) -> None:
        """Does periodic work for a queue. Called about once a second, on a thread that runs no handler."""

    def cleanups(self, broker: Broker) -> Iterable[tuple[str, Chore]]:
        """Returns the chores that delete this extension's expired data, each with a description for the log. One
        executor of each consumer runs them about once a minute, on a thread that runs no handler."""
        return ()

    # When an event ends without a result

    def interest(self, queue: str) -> Interest:
        """Returns for which endings of the queue's events ``on_ended`` is called."""
        return Interest.ALL

    def on_ended(self, ending: Ending) -> None:
        """Reacts to the end of an event, whoever has ended it. It may be called twice for one event."""

    def around_burial(self) -> AbstractContextManager[object]:
        """Returns a context manager that surrounds ``on_ended`` in a consumer's process that runs no handlers."""
        return nullcontext()

    # In commands

    def diagnose(self, broker: Broker | None) -> Iterable[Finding]:
        """Returns what ``postroom doctor`` says about this feature. Django's system checks ask too, without a
        ``broker``, and report the warnings and problems."""
        return ()

    def event_names(self) -> Iterable[tuple[str, str]]:
        """Returns the queue and the name of each kind of event that is expected, so that its counters exist before
        its first attempt."""
        return ()

    def erase(self, erasure: Erasure) -> None:
        """Counts or erases what this extension has stored with the value, or for a job that was found. Called for
        each ``Stage``, and for the last one after the queues were searched."""

    def task_function(self, queue: str, task: str) -> Callable[..., Any] | None:
        """Returns the function that gets the arguments of a task in this queue, if this extension knows it."""
        return None

    def schedules(self) -> Sequence[PlannedSchedule]:
        """Returns the schedules that this extension stores. Raises PostroomError."""
        return ()

    def scheduled_calls(self) -> Iterable[ScheduledCall]:
        """Yields the call of each of ``schedules``, and writes nothing. Raises PostroomError."""
        return ()

    def search_schedules(self, text: str, limit: int) -> tuple[Sequence[PlannedSchedule], int]:
        """Returns those of ``schedules`` whose names contain ``text`` in any letter case, and their number. It may
        return only the ``limit`` that are broken or due next."""
        matches = [plan for plan in self.schedules() if text.casefold() in (plan.name or plan.queue).casefold()]
        return matches, len(matches)

    def find_schedule(self, name: str) -> PlannedSchedule | None:
        """Returns the one of ``schedules`` that has this name, or None."""
        return next((plan for plan in self.schedules() if plan.name == name), None)

    def troubled_schedules(self) -> Sequence[PlannedSchedule]:
        """Returns those of ``schedules`` that may be late or broken. Health checks call it often."""
        return self.schedules()

    def publish_schedule(self, name: str) -> str:
        """Publishes an event of one of these schedules now, and returns its id."""
        raise KeyError(name)

    def move_in(self, url: str, queues: list[str], progress: Callable[[int], None]) -> Iterable[tuple[str, int]]:
        """Moves the events that wait in another library's broker at ``url`` into Postroom, and yields each queue
        with its number. ``queues`` are that library's names, and empty for all. ``progress`` gets the total so far.
        Raises PostroomError."""
        return ()
