"""Does what Celery's worker does when it starts and stops, and sends the same signals.

Receivers get an object with the configuration in the place of Celery's worker or consumer. It has no timer, hub or
connection, and ``task_consumer.queues`` only from ``worker_ready`` on.
"""

import logging
import multiprocessing
import os
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import Context
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any, Final

import billiard
import billiard.util
from celery import Celery, _state, signals
from celery.app import trace
from celery.fixups.django import DjangoFixup
from celery.loaders.base import BaseLoader
from celery.utils.log import ColorFormatter, mlevel
from celery.utils.nodenames import default_nodename
from kombu.common import Broadcast

from postroom.base.policy.report import ConsumerMoment
from postroom.base.policy.startup import PoolFlags
from postroom.base.system import process_hooks
from postroom.base.text.log_lines import EscapingFormatter, LineFormatter
from postroom.base.wire.reserved_names import celery_queue

from . import bootsteps
from .queues import names

MAX_THREADS: Final = 1000  # as for --threads; a pool of greenlets may be far larger
GREEN_POOLS: Final = ("gevent", "eventlet")
THREAD_TIMEOUT: Final = 1.0  # seconds that an exit waits for the threads of worker_process_init


class Lifecycle:
    """Sends the startup and shutdown signals of Celery's worker.

    Receivers and bootsteps get this object in the place of Celery's worker and consumer. So it has the attributes
    with which those describe their configuration.
    """

    def __init__(self, app: Celery, flags: PoolFlags) -> None:
        self.app = app
        self.controller = self
        self.hostname: str = default_nodename(None)
        self.pid = os.getpid()
        self.startup_time = datetime.now(UTC)
        level = os.environ.get("CELERY_LOG_LEVEL") or "WARNING"
        self.loglevel = int(level) if level.isdecimal() else mlevel(level)
        self.logfile = None
        self.steps: list[object] = []
        self._flags = flags
        self._has_own_logging = False
        self._read_settings()

    def __str__(self) -> str:
        return self.hostname

    def start(self, named: Sequence[str]) -> list[str]:
        """Initializes Celery's worker and logging in the process that has imported the application, and sends the
        startup signals. Returns Celery's names of the queues to consume: the ``named`` ones, or else all, with the
        changes that receivers have made."""
        app = self.app
        self.options = {
            "queues": list(named),
            "hostname": self.hostname,
            "loglevel": self.loglevel,
            "logfile": self.logfile,
            "concurrency": self.concurrency,
            "pool_cls": self.pool_cls,
        }
        app.loader.init_worker()
        signals.celeryd_init.send(sender=self.hostname, instance=self, conf=app.conf, options=self.options)
        self._read_settings()
        undefined = self._select(named)
        signals.worker_init.send(sender=self)
        self._keep_connections()
        self._set_up_logging()
        trace.setup_worker_optimizations(app, self.hostname)
        self.steps += bootsteps.create(app, self, self.options)  # signals refer only weakly to their receivers
        self.pool = SimpleNamespace(limit=self.concurrency, num_processes=self.concurrency)
        signals.celeryd_after_setup.send(sender=self.hostname, instance=self, conf=app.conf)
        queues = [queue for queue in app.amqp.queues.consume_from.values() if not isinstance(queue, Broadcast)]
        self.task_consumer = SimpleNamespace(queues=queues)
        return [*(queue.name for queue in queues), *undefined]

    @property
    def announces(self) -> bool:
        """Whether any signal of ``announce`` has a receiver, or the loader has a hook for the shutdown."""
        hook = getattr(self.app.loader.on_worker_shutdown, "__func__", None)
        return hook is not BaseLoader.on_worker_shutdown or any(
            signal.receivers
            for signal in (signals.worker_ready, signals.worker_shutting_down, signals.worker_shutdown)
        )

    @property
    def threads(self) -> int | None:
        """The threads of the one process that ``worker_pool`` asks for. It is None for a pool of processes, and if
        ``--processes`` or ``--threads`` overrides the setting."""
        if self._flags.processes or self._flags.threads:
            return None
        if self._has_pool("solo"):
            return 1
        return min(self.concurrency, MAX_THREADS) if self._has_pool("thread", *GREEN_POOLS) else None

    @property
    def forks(self) -> bool:
        """Whether tasks run in children of this process. Projects choose the other pools to avoid a fork."""
        return self.threads is None and not (self._flags.processes == 1 and self._flags.threads)

    @property
    def limits_per_child(self) -> tuple[int | None, float | None]:
        """The tasks and the KiB after which a process is replaced. Celery applies them only to prefork."""
        return (None, None) if self.threads else (self.max_tasks_per_child, self.max_memory_per_child)

    @contextmanager
    def process(self, index: int) -> Iterator[None]:
        """Initializes an executor as the process with this index in Celery's pool, and sends ``worker_process_init``.
        Sends ``worker_process_shutdown`` after the block, unless that raises."""
        conf = self.app.conf
        if self.forks:
            billiard.current_process().index = index
            billiard.current_process().name = multiprocessing.current_process().name = f"ForkPoolWorker-{index + 1}"
        self.drop_inherited_connections()
        if conf.worker_redirect_stdouts and not self._has_own_logging:
            self.app.log.redirect_stdouts(conf.worker_redirect_stdouts_level)
        _state._set_task_join_will_block(not self._has_pool(*GREEN_POOLS))
        earlier = _non_daemon_threads()
        self.app.loader.init_worker_process()
        signals.worker_process_init.send(sender=self.hostname)
        services = _non_daemon_threads() - earlier
        yield
        signals.worker_process_shutdown.send(sender=self.hostname, pid=os.getpid(), exitcode=0)
        if services and self.forks and os.getpid() != self.pid:
            threading.Thread(
                target=_exit_despite, args=(services,), name="postroom-exit", daemon=True, context=Context()
            ).start()

    def drop_inherited_connections(self) -> None:
        """Has Celery and its result backends forget the connections of the main process, if this is a fork of it."""
        if os.getpid() != self.pid:
            billiard.util._run_after_forkers()

    def announce(self, moment: ConsumerMoment) -> None:
        if moment == "ready":
            signals.worker_ready.send(sender=self)
        elif moment == "stopping":
            signals.worker_shutting_down.send(sender=self.hostname, sig="SIGTERM", how="Warm", exitcode=0)
            self.app.loader.shutdown_worker()
        else:
            signals.worker_shutdown.send(sender=self)

    def close_caches(self) -> None:
        """Closes the connections of Django's caches, so that executors do not share them."""
        for fixup in self._django_fixups():
            fixup.close_cache()

    def _read_settings(self) -> None:
        conf = self.app.conf
        flags = self._flags
        size = flags.processes or flags.concurrency
        if not size and not flags.threads and str(conf.worker_concurrency).isdecimal():  # it may also be "auto"
            size = int(conf.worker_concurrency)
        self.concurrency = (size or flags.cores) * (flags.threads or 1)
        self.pool_cls = conf.worker_pool
        self.max_tasks_per_child = conf.worker_max_tasks_per_child
        self.max_memory_per_child = conf.worker_max_memory_per_child
        self.prefetch_multiplier = conf.worker_prefetch_multiplier
        self.time_limit, self.soft_time_limit = conf.task_time_limit, conf.task_soft_time_limit

    def _has_pool(self, *kinds: str) -> bool:
        """Returns whether the pool, which is an alias, a class or its path, is of one of these kinds. It is not
        imported, because gevent need not be installed."""
        description = str(getattr(self.pool_cls, "__mro__", self.pool_cls)).lower()
        return any(kind in description for kind in kinds)

    def _select(self, named: Sequence[str]) -> list[str]:
        """Selects the ``named`` queues, or else all, in Celery's application. Returns those that it cannot create,
        which are consumed nevertheless."""
        known = {celery_queue(name): name for name in names(self.app)}  # a named one has its characters escaped
        wanted = [known.get(celery_queue(name), name) for name in named] or list(known.values())
        queues = self.app.amqp.queues
        undefined = [] if queues.create_missing else [name for name in wanted if name not in queues]
        queues.select([name for name in wanted if name not in undefined])
        if wanted == undefined:  # an empty selection would stand for all queues
            queues.select(list(queues))
            queues.deselect(list(queues))
        return undefined

    def _django_fixups(self) -> list[Any]:
        return [fixup.worker_fixup for fixup in self.app._fixups if isinstance(fixup, DjangoFixup)]

    def _keep_connections(self) -> None:
        """Stops Celery from closing Django's connections around each task. Postroom closes those that are stale."""
        for fixup in self._django_fixups():
            signals.task_prerun.disconnect(fixup.on_task_prerun)
            signals.task_postrun.disconnect(fixup.on_task_postrun)
            signals.worker_process_init.disconnect(fixup.on_worker_process_init)

    def _set_up_logging(self) -> None:
        """Lets Celery configure logging. Its records are escaped, and with ``--json`` they get Postroom's format."""
        formatters = (handler.formatter for handler in logging.root.handlers)
        line_formatter = next((formatter for formatter in formatters if isinstance(formatter, LineFormatter)), None)
        self._has_own_logging = bool(self.app.log.setup(self.loglevel, hostname=self.hostname))
        for handler in (*logging.root.handlers, *logging.getLogger("celery.task").handlers):
            if not isinstance(handler.formatter, ColorFormatter):
                continue
            if line_formatter is not None and line_formatter.style.as_json:
                handler.setFormatter(line_formatter)
            else:
                handler.formatter.use_color = False  # its colours could not be told from those in a task's error
                handler.setFormatter(EscapingFormatter(handler.formatter))


def _non_daemon_threads() -> set[threading.Thread]:
    return {thread for thread in threading.enumerate() if thread.is_alive() and not thread.daemon}


def _exit_despite(services: set[threading.Thread]) -> None:
    """Ends this process if only these threads keep it alive, because its successor is waiting. A process of Celery's
    pool does not join its threads, so applications need not stop them."""
    for thread in _non_daemon_threads() - services:  # including the main thread
        thread.join()
    time.sleep(THREAD_TIMEOUT)
    if any(thread.is_alive() for thread in services):
        try:
            process_hooks.at_exit()
            logging.shutdown()
        finally:
            os._exit(0)
