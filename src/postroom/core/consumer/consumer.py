"""Assembles, starts and stops the consumer of one ``worker`` or ``process_queue`` command."""

import asyncio
import gc
import logging
import os
import random
import signal
import sys
import time
from collections.abc import Callable, Collection, Coroutine
from contextlib import suppress
from functools import partial
from importlib.util import find_spec
from typing import Any, Final

from msgspec import Struct

from postroom.base.formatting import some_of
from postroom.base.policy.report import ConsumerReport
from postroom.base.policy.retry import restart_delay
from postroom.base.policy.startup import PoolFlags
from postroom.base.settings import default_grace, describe_app
from postroom.base.system.background_tasks import BackgroundTasks
from postroom.base.system.endpoint import serve
from postroom.base.system.libraries import is_library
from postroom.base.system.source_watcher import SourceWatcher
from postroom.base.text.log_lines import LogStyle
from postroom.base.url import masked
from postroom.brokers.base import Broker
from postroom.core.executor.protocol import PROTOCOL, Declared, LogFailure, QueueDeclaration, Start
from postroom.core.queues.grace import name_longer_jobs
from postroom.core.runtime.runtime import new_broker
from postroom.errors import DeclarationError, SettingsError

from .ask_broker_url import BrokerURL
from .choice import Choice, chosen, in_short, require_support
from .cycle.burial_hooks import BurialHooks
from .cycle.deliveries import Deliveries
from .pool.placement import Placement
from .pool.time_limits import compare_with_broker
from .processes.announcer import Announcer
from .processes.executor_process import ExecutorProcess
from .processes.executors import Executors
from .recording.log import Log, name
from .recording.metrics import MetricsWriter
from .recording.metrics_backlog import FEW_QUEUES
from .reporting import cut_offs
from .reporting.backlog_log import BacklogLog
from .reporting.health import Health
from .reporting.other_projects import look_for_other_projects
from .reporting.status import Status
from .reporting.systemd import Systemd
from .reporting.unserved import look_for_unserved
from .reporting.watchdog import Watchdog
from .schedules.schedule_publisher import SchedulePublishers
from .until_empty import UntilEmpty, in_time, report_slow_import

log = logging.getLogger("postroom")

SLOW_CONNECT: Final = 1.0  # seconds; if connecting takes longer, we assume that the broker was unavailable
CLEANUP_TIMEOUT: Final = 2.0  # seconds after the grace period in which interrupted handlers can clean up
MAX_LOGGED_QUEUES: Final = 50
BEYOND_GRACE: Final = (
    "%s may outlast the grace period of %g s, and would then start over after a restart: raise --grace, or deploy"
    " with SIGHUP"
)
UPDATED: Final = (
    "Postroom itself has been updated, so no executor can start here any more: this worker ends with status 1, for"
    " its supervisor to start the new version"
)


class Options(Struct, frozen=True):
    """The options of ``worker`` or ``process_queue``. ``grace`` is the seconds that running events get at shutdown;
    with None they get the default, or any time if their queue ``delays_shutdown``. ``kill_after`` is the seconds
    between the soft and the hard time limit. ``each`` prints a line for every event.
    ``health`` is the address of the health endpoint. ``pool`` sizes the pool that all queues share, if there
    is one. ``forks`` allows executors to be forked from a template. With ``until_empty``, the consumer stops when
    nothing is ready or running. With ``reload``, it reloads the code when a file is saved, and supports debuggers."""

    app: str
    queues: Choice
    flags: dict[str, str]
    grace: float | None
    each: bool
    health: tuple[str, int] | None
    log: LogStyle
    kill_after: float
    pool: PoolFlags
    forks: bool
    until_empty: bool = False
    reload: bool = False

    @property
    def usual_grace(self) -> float:
        return default_grace(self.pool.adapts) if self.grace is None else self.grace

    def __repr__(self) -> str:
        return masked(super().__repr__())


Watch = Callable[[Broker, str], Coroutine[Any, Any, None]]
"""Sends alerts until it is cancelled. Receives the broker and the setting ``alerts``."""


async def consume(options: Options, watch: Watch) -> int:
    """Runs a consumer until it is told to stop. Returns the exit status: 0, or 1 if the consumer gave up. Raises
    PostroomError if it cannot start."""
    loop = asyncio.get_running_loop()
    stop = Stop(loop)
    systemd = Systemd()
    foreground = sys.stdin.isatty()
    hangs_up = signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN  # which nohup sets
    reload_asked = asyncio.Event()
    if hangs_up:
        # With a terminal, SIGHUP means that the terminal was closed. Without one it asks for a reload, which has to
        # wait until the consumer has started.
        loop.add_signal_handler(signal.SIGHUP, stop.ask if foreground else reload_asked.set)
    named = options.queues.named
    start = Start(
        options.app,
        options.flags,
        sys.path,
        foreground,
        options.log,
        PROTOCOL,
        options.forks,
        named,
        options.pool,
        is_development=options.reload,
    )
    executors = Executors(
        start, options.usual_grace, options.kill_after, loop, on_update=partial(stop.give_up, UPDATED)
    )
    health, endpoint = Health(), None
    sources = SourceWatcher()
    try:
        if options.reload:
            sources.add(_likely_source_folders(options.app))
        if options.health is not None:
            endpoint = await serve(options.health, {"/healthz": health.page})
        # The first executor imports the application. Then we know where the broker is.
        importing = loop.create_task(_first_executor(executors, options, sources))
        if options.until_empty:
            reporting = loop.create_task(report_slow_import(options.app))
            importing.add_done_callback(lambda _: reporting.cancel())
        if not await stop.unless_before(importing):
            importing.cancel()
            return int(stop.failed)
        consumer = Consumer(options, executors, stop, reload_asked, sources, *importing.result())
        return await consumer.run(systemd, health, hangs_up and not foreground, watch)
    finally:
        sources.close()
        executors.close()
        if endpoint is not None:
            endpoint.close()


def _likely_source_folders(app: str) -> list[str]:
    """Returns the folders to watch until the application has been imported, and can name its own."""
    folders = [".", *os.environ.get("PYTHONPATH", "").split(os.pathsep)]
    with suppress(ImportError, ValueError):
        if spec := find_spec(app.partition(":")[0].partition(".")[0]):
            folders += spec.submodule_search_locations or ()
    return [folder for folder in folders if not is_library(folder)]


async def _first_executor(
    executors: Executors, options: Options, sources: SourceWatcher
) -> tuple[ExecutorProcess, Declared]:
    """Starts the first executor, and returns it with the declarations. Raises DeclarationError if the import fails,
    unless ``reload`` lets it wait for a correction. A dead executor is restarted with backoff, except with
    ``until_empty``."""
    app = describe_app(options.app)
    failures = 0
    while True:
        try:
            return await executors.first()
        except DeclarationError as error:
            if not options.reload:
                raise DeclarationError(f"{app} cannot be started:\n{error}") from None
            log.error("%s cannot be started:\n%s\nwaiting for a file to be saved", app, error)
            await sources.wait_for_save()
            continue
        except ChildProcessError as error:
            if options.until_empty:
                raise DeclarationError(f"{app} cannot be imported: {error}") from None
            if failures == 0:
                log.error("cannot import %s: %s; Postroom keeps trying", app, error)
        await asyncio.sleep(restart_delay(failures, random.random()))
        failures += 1


class Consumer:
    """A running consumer. It is created once the first executor has reported the application's declarations."""

    def __init__(
        self,
        options: Options,
        executors: Executors,
        stop: "Stop",
        reload_asked: asyncio.Event,
        sources: SourceWatcher,
        first: ExecutorProcess,
        declared: Declared,
    ) -> None:
        current_url = BrokerURL(Start(options.app, options.flags, sys.path, False), declared.broker)
        secrets = executors.release.lasting_path(declared.secrets)
        self._broker = new_broker(declared.broker, secrets, current_url=current_url)
        if not self._broker.other_processes:
            raise SettingsError(
                f"{self._broker.url} lives in one process, so nothing enqueued elsewhere would arrive here: "
                "use sqlite:///…, postgresql://… or amqp://…, or --in-process. In a test, call drain() instead"
            )
        self._options = options
        self._executors = executors
        self._stop = stop
        self._reload_asked = reload_asked
        self._sources = sources
        sources.add(declared.source_folders)
        self._first = first
        self._jobs_beyond_grace = ""
        self._declared = declared
        self._served = chosen(declared, options.queues)
        require_support(self._served, self._broker)
        own_name = f"consumer {in_short([queue.name for queue in self._served])} (pid {os.getpid()})"

        loop = asyncio.get_running_loop()
        consumer_log = Log(options.each, options.log.as_json, self._forward_failure)
        self._log = consumer_log
        self._hooks = BurialHooks(executors, declared)
        deliveries = self._deliveries = Deliveries(
            self._broker, loop, own_name, consumer_log, self._hooks, executors, self._reports
        )
        self._pools = Placement(executors, deliveries, options.pool, self._choose, self._serves)
        self._schedules = SchedulePublishers(self._broker, deliveries.missed_ticks.is_blocked)
        self._announcer = Announcer(executors, declared.startup)
        self._watchdog = Watchdog(deliveries, stop.give_up)
        self._metrics = MetricsWriter(self._broker, consumer_log.metrics, self._reports_for_metrics)
        self._status = Status(deliveries, executors, self._watchdog, own_name, declared.project)

    def _reports(self, queues: Collection[str]) -> list[ConsumerReport]:
        return self._status.reports(queues)

    def _reports_for_metrics(self) -> list[ConsumerReport]:
        """Returns the reports of the queues that have work or have had attempts, or of all if they are few."""
        if len(self._deliveries.queues) <= FEW_QUEUES:
            return self._reports(self._deliveries.queues)
        active = {queue.name for queue in self._deliveries.active.all()}
        return self._reports(sorted(active.union(self._log.metrics.counts)))

    async def run(self, systemd: Systemd, health: Health, reloads: bool, watch: Watch) -> int:
        """Consumes until shutdown and returns the exit status. With ``reloads``, SIGHUP reloads the code."""
        background = BackgroundTasks()
        if self._declared.alerts is not None:  # before connecting, because the broker may be what is wrong
            background.start(watch(self._broker, self._declared.alerts))
        try:
            return await self._run(systemd, health, reloads, background)
        finally:
            background.cancel()

    async def _run(self, systemd: Systemd, health: Health, reloads: bool, background: BackgroundTasks) -> int:
        loop = asyncio.get_running_loop()
        began = time.monotonic()
        until_empty, connecting = self._options.until_empty, self._deliveries.session.open()
        opening = loop.create_task(in_time(connecting, self._broker) if until_empty else connecting)
        if not await self._stop.unless_before(opening):
            opening.cancel()
            return int(self._stop.failed)
        opening.result()
        self._keep_history(self._served)
        self._pools.start(self._first, self._declared, self._served)
        if time.monotonic() - began > SLOW_CONNECT:
            for queue in self._deliveries.queues.values():
                queue.recovery.note_outage()
        if reloads:
            loop.add_signal_handler(signal.SIGHUP, self._pools.reload)
        if self._reload_asked.is_set():  # The first executor may have imported the old code.
            self._pools.reload()
        if self._declared.broker_warning:
            log.error("%s", self._declared.broker_warning)
        log.info("%s: consuming %s", self._broker.url, some_of(sorted(self._deliveries.queues), MAX_LOGGED_QUEUES))
        dedicated = ", ".join(queue.name for queue in self._declared.queues if queue.dedicated)
        if self._options.queues.only_shared and dedicated:
            log.info("these queues are dedicated, so each needs a worker of its own: %s", dedicated)
        # By default, the garbage collector would scan the prefetched events again and again.
        gc.freeze()
        gc.set_threshold(10_000, 10, 10)
        for each in (self._watchdog, self._status, self._metrics):
            background.start(each.run())
        if self._options.pool.adapts:
            background.start(BacklogLog(self._broker, self._status.full_queues).run())
        background.start(look_for_other_projects(self._broker, list(self._deliveries.queues), self._declared.project))
        if prefixes := tuple({queue.policy.sibling_prefix for queue in self._served} - {""}):
            background.start(look_for_unserved(self._broker, prefixes, self._deliveries.queues))
        self._watchdog.begin()
        health.check = self._status.healthy
        systemd.notify("READY=1")
        self._announcer.announce("ready")
        background.start(systemd.beat(self._status.healthy))
        if until_empty:
            background.start(self._stop_when_empty())
        if self._options.reload:
            background.start(self._reload_after_saves())
        await self._stop.asked.wait()
        systemd.notify("STOPPING=1")
        self._announcer.announce("stopping")
        self._status.stopping = True
        health.check = None
        background.cancel()
        await self._drain()
        self._announcer.announce("stopped")
        if not self._stop.at_once.is_set():
            await self._announcer.finish()
        return 1 if self._stop.failed else 0

    async def _reload_after_saves(self) -> None:
        while True:
            await self._sources.wait_for_save()
            self._pools.reload()

    def _forward_failure(self, queue: str, failure: LogFailure) -> None:
        if not self._deliveries.queues[queue].declaration.policy.logs_failures:
            self._executors.forward_failure(failure)

    async def _stop_when_empty(self) -> None:
        until_empty = UntilEmpty(self._broker, self._deliveries, self._schedules, self._executors.drain_outboxes)
        if problem := await until_empty.wait():
            self._stop.give_up(problem)
        self._stop.asked.set()

    def _choose(self, declared: Declared) -> list[QueueDeclaration]:
        """Adopts the declarations of a reload, and returns the queues to serve. Raises PostroomError if the change
        needs a restart: another broker, or options that the gate of a queue cannot take."""
        self._sources.add(declared.source_folders)
        if self._executors.has_other_broker(declared):
            raise SettingsError("the broker's URL or its secrets file has changed: restart the worker")
        queues = chosen(declared, self._options.queues)
        require_support(queues, self._broker)
        for queue in queues:
            before = self._deliveries.queues.get(queue.name)
            if before is None or before.gate.can_change(queue):
                continue
            if before.declaration.ordered != queue.ordered:
                raise DeclarationError(f"order_by of the queue {queue.name!r} has changed: restart the worker")
            raise DeclarationError(
                f"the queue {queue.name!r} has keys or limits now, or has lost them: restart the worker"
            )
        self._declared = declared
        return queues

    def _serves(self, queues: list[QueueDeclaration]) -> None:
        """Updates the schedules, the history and the burial hooks when new executors have taken over these queues.
        Warns about time limits that exceed the broker's."""
        compare_with_broker(queues, self._options.kill_after, self._deliveries.session.in_hand_limit)
        self._compare_with_grace(queues)
        self._schedules.serve(queues)
        self._keep_history(queues)
        self._hooks.reload(self._declared)
        self._status.release = self._declared.release

    def _compare_with_grace(self, queues: list[QueueDeclaration]) -> None:
        """Logs the jobs that a shutdown may interrupt, unless they are the same as before a reload."""
        grace = self._options.usual_grace
        timeouts = {job: seconds for queue in queues for job, seconds in queue.declared_timeouts.items()}
        jobs = name_longer_jobs(timeouts, grace)
        if jobs and jobs != self._jobs_beyond_grace:
            log.info(BEYOND_GRACE, jobs, grace)
        self._jobs_beyond_grace = jobs

    def _keep_history(self, queues: list[QueueDeclaration]) -> None:
        self._log.keep_history(self._broker, self._declared, queues)
        self._status.release = self._declared.release

    async def _drain(self) -> None:
        """Shuts the consumer down: returns unstarted events to the broker, interrupts those that outlast the grace
        period, and kills what is left. Then finishes settling, writes metrics and history, and disconnects."""
        running, grace = len(self._running()), self._options.usual_grace
        patience = "as long as it takes" if any(map(self._is_awaited, self._executors.all)) else f"up to {grace:g} s"
        log.info(
            "stopping: %s",
            f"{running} running {'job has' if running == 1 else 'jobs have'} {patience} to finish"
            if running
            else "nothing is running",
        )
        self._pools.stop()
        self._executors.is_shutting_down = True
        unscheduled = asyncio.ensure_future(self._schedules.stop())
        for queue in self._deliveries.queues.values():
            self._deliveries.unsubscribe(queue)
        for executor in self._executors.all:
            if executor.ready:
                executor.end(shutdown=True)
            else:
                executor.kill()
        deadline = time.monotonic() + grace
        while self._executors.all and time.monotonic() < deadline and not self._stop.at_once.is_set():
            if all(executor.workload.is_debugged for executor in self._executors.all):
                break  # Nobody would answer its prompt.
            await asyncio.sleep(0.01)
            if any(map(self._is_awaited, self._executors.all)):
                deadline = time.monotonic() + grace
        unfinished = self._running()
        cut_off = cut_offs.still_running(self._executors)
        recording = asyncio.ensure_future(cut_offs.record(self._broker, cut_off, self._status.release))
        await self._interrupt()
        for executor in self._executors.all:
            executor.kill()
        while self._executors.all:
            await asyncio.sleep(0.005)
        for queue in self._deliveries.queues.values():  # the events of executors that were killed
            self._deliveries.settlement.give_back(queue.withdraw())
        await unscheduled
        # Retries that are still being stored get the rest of the grace period. RabbitMQ may need to create queues.
        rest = 0.0 if self._stop.at_once.is_set() else deadline - time.monotonic()
        await self._deliveries.settlement.finish_before_exit(max(3.0, rest))
        await asyncio.gather(self._metrics.finish(), self._log.finish())
        await recording
        await self._deliveries.close()
        if unfinished:
            log.warning("stopped; not finished, and back in the queue: %s", in_short(unfinished))
        else:
            log.info("stopped")

    async def _interrupt(self) -> None:
        """Interrupts the running events, and waits up to ``CLEANUP_TIMEOUT`` for their executors to exit."""
        busy = [executor for executor in self._executors.all if executor.ready and executor.workload.events]
        for executor in busy:
            for event, seconds in executor.workload.cut_off().items():
                event.cut_off_after = seconds
        deadline = time.monotonic() + CLEANUP_TIMEOUT
        while (busy := [executor for executor in busy if executor.status is None]) and time.monotonic() < deadline:
            for executor in busy:
                executor.interrupt_for_shutdown()  # it is raised only once, but a flow may have begun another step
            await asyncio.sleep(0.05)
        if blocked := self._running():
            text = "killed before their cleanup has ended, perhaps because they are blocked in a call: %s"
            log.warning(text, in_short(blocked))

    def _is_awaited(self, executor: ExecutorProcess) -> bool:
        """Returns whether the shutdown waits for this executor without a deadline: no grace period was given, and it
        runs an event of a queue that ``delays_shutdown``."""
        queues = (executor.workload.queues[slot[0].delivery.queue] for slot in executor.workload.running())
        return self._options.grace is None and any(queue.policy.delays_shutdown for queue in queues)

    def _running(self) -> list[str]:
        """Returns the queue and id of each running event, for the log. An overdue one has failed already."""
        return [
            name(event.delivery)
            for executor in self._executors.all
            for events in executor.workload.running()
            if executor.workload.overdue.isdisjoint(events)
            for event in events
        ]


class Stop:
    """The request to shut down. ``asked`` is set for any shutdown, and ``at_once`` to skip the grace period.
    ``failed`` is true if the consumer stops because it cannot work."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        """Installs handlers for the shutdown signals, and for exceptions in the event loop's callbacks."""
        self._loop = loop
        self.asked = asyncio.Event()
        self.at_once = asyncio.Event()
        self.failed = False
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGUSR1):  # the last is Zulip's
            self._loop.add_signal_handler(number, self.ask)
        self._loop.add_signal_handler(signal.SIGQUIT, self.ask_at_once)
        self._loop.set_exception_handler(self._raised)

    def ask(self) -> None:
        """Requests a graceful shutdown. A second call skips the grace period."""
        if self.asked.is_set():
            self.at_once.set()
        self.asked.set()

    def ask_at_once(self) -> None:
        self.at_once.set()
        self.asked.set()

    def give_up(self, reason: str) -> None:
        """Logs the reason and shuts down with status 1, so that a supervisor starts a new consumer. Does nothing if a
        shutdown has already been requested."""
        if not self.asked.is_set():
            log.error("%s", reason)
            self.failed = True
            self.ask()

    async def unless_before(self, wanted: "asyncio.Future[Any]") -> bool:
        """Waits for ``wanted``. Returns False if a shutdown is requested first."""
        asked = self._loop.create_task(self.asked.wait())
        both: set[asyncio.Future[Any]] = {wanted, asked}
        await asyncio.wait(both, return_when=asyncio.FIRST_COMPLETED)
        asked.cancel()
        return wanted.done()

    def _raised(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        # This is our bug, and events may stay in flight for ever. So end, and let a supervisor start another process.
        loop.default_exception_handler(context)
        if "handle" in context:
            self.failed = True
            self.ask_at_once()
