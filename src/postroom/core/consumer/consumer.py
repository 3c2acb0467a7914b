"""Starts and runs the consumer of one worker."""

import asyncio
import gc
import logging
import os
import signal
import sys
from collections.abc import Callable, Collection, Coroutine
from functools import partial
from typing import Any, Final

from msgspec import Struct

from postroom.base.formatting import format_names
from postroom.base.policy.report import ConsumerReport
from postroom.base.policy.startup import PoolFlags
from postroom.base.settings import DEFAULT_GRACE
from postroom.base.system.background_tasks import BackgroundTasks
from postroom.base.system.child_processes import SIGHUP_IGNORED_MESSAGE, ignores_sighup
from postroom.base.system.endpoint import serve
from postroom.base.system.release_folder import describe_file_in_release
from postroom.base.system.source_watcher import SourceWatcher
from postroom.base.text.log_lines import LogStyle
from postroom.base.url import masked
from postroom.brokers.base import Broker
from postroom.core.executor.protocol import PROTOCOL, Declared, LogFailure, QueueDeclaration, Start
from postroom.core.queues.grace import name_longer_jobs
from postroom.core.runtime.runtime import new_broker
from postroom.errors import SettingsError

from .ask_broker_url import BrokerURL
from .assembly import ConsumerParts
from .cycle.burial_hooks import BurialHooks
from .first_import import guess_source_folders, start_first_executor
from .pool.executor_pool import ExecutorPool
from .pool.placement import Placement
from .pool.time_limits import check_broker_time_limit
from .processes.announcer import Announcer
from .processes.executor_process import ExecutorProcess
from .processes.executors import Executors
from .queue_selection import (
    QueueSelection,
    abbreviate_names,
    name_consumer,
    require_support,
    select_queues,
    select_queues_after_reload,
    without_foreign_queues,
)
from .recording.log import ConsumerLog
from .recording.metrics import MetricsWriter
from .recording.metrics_backlog import FEW_QUEUES
from .reporting.backlog_log import BacklogLog
from .reporting.health import HealthPages
from .reporting.status import StatusReporter
from .reporting.systemd import SystemdNotifier
from .reporting.unserved_queues import UnservedQueues
from .reporting.watchdog import Watchdog
from .reporting.work_notices import WorkNotices
from .shutdown import GracePeriod, Shutdown
from .stop_request import StopRequest
from .until_empty import connect_with_timeout, report_slow_import

log = logging.getLogger("postroom")

MAX_LOGGED_QUEUES: Final = 50
GC_THRESHOLDS: Final = (10_000, 10, 10)
BEYOND_GRACE_MESSAGE: Final = (
    "%s may outlast the grace period of %g s, and would then start over after a restart: raise --grace, or deploy"
    " with SIGHUP"
)
UPDATED_MESSAGE: Final = (
    "Postroom itself has been updated, so no executor can start here any more: this worker ends with status 1, for"
    " its supervisor to start the new version"
)


class ConsumerOptions(Struct, frozen=True):
    """The options of the command ``worker``.

    Attributes:
        app: The application to import.
        queues: The queues to serve.
        flags: The settings that were given on the command line.
        grace: The seconds that running events get at a shutdown. With None they get ``DEFAULT_GRACE``, or
            unlimited time if their queue has ``delays_shutdown``.
        each: Whether a line is printed for each event that succeeds.
        health: The host and the port of the health endpoint, if there is one.
        log: The style of the log.
        kill_after: The seconds between the soft and the hard time limit.
        pool: The size of the pool that all queues share, if there is one.
        forks: Whether executors may be forked from a template.
        until_empty: Whether the consumer stops when nothing is ready or running.
        reload: Whether the consumer reloads the code when a file is saved, and supports debuggers.
    """

    app: str
    queues: QueueSelection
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
        return DEFAULT_GRACE if self.grace is None else self.grace

    def __repr__(self) -> str:
        return masked(super().__repr__())


AlertWatcher = Callable[[Broker, str], Coroutine[Any, Any, None]]
"""Sends alerts until it is cancelled. Receives the broker and the setting ``alerts``."""


async def consume(options: ConsumerOptions, watch_alerts: AlertWatcher) -> int:
    """Runs a consumer until it is told to stop. Returns the exit status: 0, or 1 if the consumer gave up. Raises
    PostroomError if it cannot start."""
    loop = asyncio.get_running_loop()
    stop = StopRequest(loop)
    systemd = SystemdNotifier()
    is_foreground = sys.stdin.isatty()
    reload_request = asyncio.Event()
    if not is_foreground:  # also under nohup, which redirects stdin
        loop.add_signal_handler(signal.SIGHUP, reload_request.set)  # The reload waits until the consumer has started.
    elif ignores_sighup():
        log.info(SIGHUP_IGNORED_MESSAGE)
    else:
        loop.add_signal_handler(signal.SIGHUP, stop.request)  # The terminal was closed.
    start = Start(
        app=options.app,
        flags=options.flags,
        path=sys.path,
        foreground=is_foreground,
        log=options.log,
        protocol=PROTOCOL,
        forks=options.forks,
        queues=options.queues.named,
        pool=options.pool,
        is_development=options.reload,
    )
    executors = Executors(
        start, options.usual_grace, options.kill_after, loop, on_update=partial(stop.give_up, UPDATED_MESSAGE)
    )
    health = HealthPages()
    endpoint = None
    sources = SourceWatcher()
    background = BackgroundTasks()
    try:
        if options.reload:
            sources.add(guess_source_folders(options.app))
        if options.health is not None:
            endpoint = await serve(options.health, health.pages())
        # The first executor imports the application. Then we know where the broker is.
        import_task = loop.create_task(
            start_first_executor(
                executors, options.app, sources, reload=options.reload, until_empty=options.until_empty
            )
        )
        if options.until_empty:
            progress_task = loop.create_task(report_slow_import(options.app))
            import_task.add_done_callback(lambda _: progress_task.cancel())
        if not await stop.wait_unless_stopped(import_task):
            import_task.cancel()
            return stop.exit_status
        first_executor, declared = import_task.result()
        consumer = Consumer(options, executors, stop, reload_request, sources, first_executor, declared)
        return await consumer.run(systemd, health, background, watch_alerts, reload_on_sighup=not is_foreground)
    finally:
        background.cancel()
        sources.close()
        executors.close()
        if endpoint is not None:
            endpoint.close()


class Consumer:
    """A running consumer. It is created once the first executor has reported the application's declarations."""

    def __init__(
        self,
        options: ConsumerOptions,
        executors: Executors,
        stop: StopRequest,
        reload_request: asyncio.Event,
        sources: SourceWatcher,
        first_executor: ExecutorProcess,
        declared: Declared,
    ) -> None:
        current_url = BrokerURL(Start(options.app, options.flags, sys.path, foreground=False), declared.broker)
        secrets = executors.release.lasting_path(declared.secrets)
        self._broker = new_broker(declared.broker, secrets, current_url=current_url, environment=declared.environment)
        if not self._broker.other_processes:
            raise SettingsError(
                f"{self._broker.url} lives in one process, so nothing enqueued elsewhere would arrive here: "
                "use sqlite:///…, postgresql://… or amqp://…, or --in-process. In a test, call drain() instead"
            )
        if description := describe_file_in_release(self._broker.file):
            log.warning("%s", description)
        self._options = options
        self._executors = executors
        self._stop = stop
        self._reload_request = reload_request
        self._sources = sources
        sources.add(declared.source_folders)
        self._first_executor = first_executor
        self._jobs_beyond_grace = ""
        self._declared = declared
        self._initial_queues = select_queues(declared, options.queues)
        require_support(self._initial_queues, self._broker)
        queue_names = [queue.name for queue in self._initial_queues]
        consumer_name = name_consumer(queue_names, os.getpid())
        # Monitoring may select the broker's connections by this released name.
        connection_name = f"consumer {abbreviate_names(queue_names)} (pid {os.getpid()})"

        loop = asyncio.get_running_loop()
        self._log = ConsumerLog(prints=options.each, as_json=options.log.as_json, forward=self._forward_failure)
        self._hooks = BurialHooks(executors, declared)
        parts = ConsumerParts(
            self._broker,
            loop,
            consumer_name,
            self._log,
            self._hooks,
            connection_name=connection_name,
            executors=executors,
            drain_outboxes=executors.drain_outboxes,
            report=self._reports,
        )
        self._session = parts.session
        self._queues = parts.queues
        self._active = parts.active
        self._schedules = parts.schedules
        self._drain_monitor = parts.until_empty

        # Only a consumer with executors has the remaining parts.
        create_pool = partial(
            ExecutorPool,
            executors=executors,
            queues=parts.queues,
            active=parts.active,
            cycle=parts.cycle,
            settlement=parts.settlement,
            holds=parts.holds,
            subscriptions=parts.subscriptions,
            log=self._log,
        )
        self._pools = Placement(
            executors,
            parts.queues,
            parts.served_queues,
            create_pool,
            options.pool,
            self._adopt_declarations,
            self._on_queues_served,
        )
        self._announcer = Announcer(executors, declared.startup)
        self._watchdog = Watchdog(parts.session, parts.queues, parts.cycle, stop.give_up)
        self._metrics = MetricsWriter(self._broker, self._log.metrics, self._reports_for_metrics)
        self._work_notices = WorkNotices(self._broker, parts.name, parts.active, executors)
        self._unserved = UnservedQueues(self._broker, options.queues, lambda: self._declared, parts.queues)
        self._status = StatusReporter(
            session=parts.session,
            queues=parts.queues,
            active=parts.active,
            holds=parts.holds,
            log=self._log,
            executors=executors,
            watchdog=self._watchdog,
            reload_state=self._pools.reload_state,
            name=parts.name,
            project=declared.project,
        )
        self._shutdown = Shutdown(
            broker=self._broker,
            queues=parts.queues,
            subscriptions=parts.subscriptions,
            settlement=parts.settlement,
            schedules=parts.schedules,
            pools=self._pools,
            executors=executors,
            grace_period=GracePeriod(executors, stop, options.usual_grace, is_extensible=options.grace is None),
            metrics=self._metrics,
            work_notices=self._work_notices,
            log=self._log,
            disconnect=parts.disconnect,
        )

    def _reports(self, queues: Collection[str]) -> list[ConsumerReport]:
        return self._status.reports(queues)

    def _reports_for_metrics(self) -> list[ConsumerReport]:
        """Returns the reports of the queues that have work or have had attempts, or of all if they are few."""
        if len(self._queues) <= FEW_QUEUES:
            return self._reports(self._queues)
        active_names = {queue.name for queue in self._active.all()}
        return self._reports(sorted(active_names.union(self._log.metrics.counts)))

    async def run(
        self,
        systemd: SystemdNotifier,
        health: HealthPages,
        background: BackgroundTasks,
        watch_alerts: AlertWatcher,
        *,
        reload_on_sighup: bool,
    ) -> int:
        """Consumes until shutdown and returns the exit status. With ``reload_on_sighup``, SIGHUP reloads the code."""
        if self._declared.alerts is not None:  # before connecting, because the broker may be what is wrong
            background.start(watch_alerts(self._broker, self._declared.alerts))
        loop = asyncio.get_running_loop()
        connect_task = loop.create_task(self._connect())
        if not await self._stop.wait_unless_stopped(connect_task):
            connect_task.cancel()
            return self._stop.exit_status
        connect_task.result()
        self._work_notices.start(self._initial_queues)
        self._log.keep_history(self._broker, self._declared, self._initial_queues)
        self._pools.start(self._first_executor, self._declared, self._initial_queues)
        if reload_on_sighup:
            loop.add_signal_handler(signal.SIGHUP, self._pools.reload)
        if self._reload_request.is_set():  # The first executor may have imported the old code.
            self._pools.reload()
        self._log_start()
        # By default, the garbage collector would scan the prefetched events again and again.
        gc.freeze()
        gc.set_threshold(*GC_THRESHOLDS)
        self._start_monitors(background)
        self._watchdog.begin()
        health.note_consuming(is_healthy=self._status.is_healthy, serves_all_queues=self._status.serves_all_queues)
        systemd.notify("READY=1")
        self._announcer.announce("ready")
        background.start(systemd.beat(self._status.is_healthy))
        if self._options.until_empty:
            background.start(self._stop_when_empty())
        if self._options.reload:
            background.start(self._reload_after_saves())
        await self._stop.requested.wait()
        systemd.notify("STOPPING=1")
        self._announcer.announce("stopping")
        self._status.note_stopping()
        health.note_stopping()
        background.cancel()
        await self._shutdown.run(self._status.release)
        self._announcer.announce("stopped")
        if not self._stop.immediate.is_set():
            await self._announcer.finish()
        return self._stop.exit_status

    async def _connect(self) -> None:
        if self._options.until_empty:
            await connect_with_timeout(self._session.open(), self._broker, self._declared.environment)
        else:
            await self._session.open()
        self._initial_queues = await without_foreign_queues(
            self._broker, self._initial_queues, self._declared.project
        )

    def _log_start(self) -> None:
        log.info("%s: consuming %s", self._broker.url, format_names(sorted(self._queues), MAX_LOGGED_QUEUES))
        dedicated_names = ", ".join(queue.name for queue in self._declared.queues if queue.dedicated)
        if self._options.queues.only_shared and dedicated_names:
            log.info("these queues are dedicated, so each needs a worker of its own: %s", dedicated_names)

    def _start_monitors(self, background: BackgroundTasks) -> None:
        for monitor in (self._watchdog, self._status, self._metrics, self._unserved):
            background.start(monitor.run())
        background.start(BacklogLog(self._broker, self._status.full_queues).run())

    async def _reload_after_saves(self) -> None:
        while True:
            await self._sources.wait_for_save()
            self._pools.reload()

    def _forward_failure(self, queue: str, failure: LogFailure) -> None:
        if not self._queues[queue].declaration.policy.logs_failures:
            self._executors.forward_failure(failure)

    async def _stop_when_empty(self) -> None:
        if problem := await self._drain_monitor.wait(self._executors.drain_outboxes, self._unserved.find):
            self._stop.give_up(problem)
        self._stop.requested.set()

    async def _adopt_declarations(self, declared: Declared) -> list[QueueDeclaration]:
        """Adopts the declarations of a reload, and returns the queues to serve. Raises PostroomError if they name
        another broker, or have options that this one cannot enforce."""
        self._sources.add(declared.source_folders)
        if self._executors.has_other_broker(declared):
            raise SettingsError("the broker's URL or its secrets file has changed: restart the worker")
        queues = select_queues_after_reload(declared, self._options.queues)
        require_support(queues, self._broker)
        queues = await without_foreign_queues(self._broker, queues, declared.project)
        self._declared = declared
        return queues

    def _on_queues_served(self, queues: list[QueueDeclaration]) -> None:
        """Updates the schedules, the history and the burial hooks when new executors have taken over these queues.
        Warns about time limits that exceed the broker's."""
        check_broker_time_limit(queues, self._options.kill_after, self._session.in_hand_limit)
        self._log_jobs_beyond_grace(queues)
        self._schedules.serve(queues)
        self._log.keep_history(self._broker, self._declared, queues)
        self._hooks.reload(self._declared)
        self._status.adopt_release(self._declared.release)

    def _log_jobs_beyond_grace(self, queues: list[QueueDeclaration]) -> None:
        """Logs the jobs that a shutdown may interrupt, unless they are the same as before a reload."""
        grace = self._options.usual_grace
        timeouts: dict[str, float] = {}
        for queue in queues:
            if not queue.policy.delays_shutdown:
                timeouts.update(queue.declared_timeouts)
        jobs = name_longer_jobs(timeouts, grace)
        if jobs and jobs != self._jobs_beyond_grace:
            log.info(BEYOND_GRACE_MESSAGE, jobs, grace)
        self._jobs_beyond_grace = jobs
