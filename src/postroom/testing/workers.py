"""Takes the place of the workers in a test: decides when its jobs run without a call of ``drain``."""

import asyncio
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, nullcontext
from contextvars import copy_context

from postroom.base.settings import HistoryOptions
from postroom.base.system.isolated_threads import IsolatedThreadPool
from postroom.base.system.libraries import imported
from postroom.core.queues.project import is_own_package
from postroom.core.runtime.attempt import running
from postroom.core.runtime.configuration import Configuration
from postroom.core.runtime.handler_loop import HandlerLoop, awaited_here, current_loop
from postroom.core.runtime.workers import Workers
lazy from postroom.sqlalchemy.internals import run_in_greenlet

from . import commit_hooks
from .application import django_is_used
from .drain import running_drain


class InlineWorkers(Workers):
    """Runs the jobs in the test's process. Any thread may use it.

    ``drain`` runs them for a caller that waits, and ``drain_eagerly`` in an eager test. ``commit`` publishes what has
    been committed. Whoever publishes a job sets ``has_new_jobs``."""

    streams_output = False
    checks_database = False

    def __init__(
        self, *, drain: Callable[[], object], drain_eagerly: Callable[[], object], commit: Callable[[], None]
    ) -> None:
        self.is_eager = False
        self.has_new_jobs = False
        self._drain = drain
        self._drain_eagerly = drain_eagerly
        self._commit = commit
        self._running_jobs = threading.RLock()
        self._drains: list[None] = []  # an item for each drain in progress

    def history_options(self, configuration: Configuration) -> HistoryOptions:
        return HistoryOptions()

    def find_import_path(self, function: object) -> str:
        """Returns the path of the application's function that the test has replaced by this mock, if any."""
        for name, module in sys.modules.copy().items():
            if is_own_package(name.partition(".")[0]):
                for attribute, value in getattr(module, "__dict__", {}).copy().items():
                    if value is function:
                        return f"{name}:{attribute}"
        return ""

    @contextmanager
    def draining(self) -> Iterator[None]:
        """Surrounds a drain, which also runs the jobs that are enqueued meanwhile. Their enqueue cannot wait for it,
        because the running job may be waiting for that thread."""
        self._drains.append(None)
        try:
            yield
        finally:
            self._drains.pop()

    def after_enqueue(self) -> None:
        if self._may_run():
            commit_hooks.install()  # The test may have imported SQLAlchemy since it began.
            _release_held()
            self.after_commit()

    async def after_enqueue_async(self) -> None:
        if not self._may_run():
            return
        commit_hooks.install()
        if imported("postroom.sqlalchemy.held_operations") and imported("greenlet"):
            await run_in_greenlet(_release_held)  # It may query an async session.
        else:
            _release_held()
        await self.call_in_thread(self._run_new_jobs)

    def after_commit(self) -> None:
        """In an eager test, runs the jobs that have been committed, and raises their first exception."""
        if not self._may_run():
            return
        internals = imported("postroom.sqlalchemy.internals")
        if asyncio._get_running_loop() is None:
            self._run_new_jobs()
        elif internals is not None and internals.in_greenlet():
            internals.wait_in_greenlet(self.call_in_thread(self._run_new_jobs))
        else:
            # A blocking call occupies the test's event loop, so async jobs need another one.
            with closing(HandlerLoop()) as loop, IsolatedThreadPool(1) as thread:
                context = copy_context()
                context.run(current_loop.set, loop)
                thread.submit(context.run, self._run_new_jobs).result()

    def _may_run(self) -> bool:
        return self.is_eager and not self._drains and not commit_hooks.is_committing.get()

    def _run_new_jobs(self) -> None:
        with commit_hooks.committing():
            self._commit()
        with self._running_jobs:
            while self.has_new_jobs:
                self.has_new_jobs = False
                self._drain_eagerly()

    def catch_up(self) -> bool:
        """Runs the waiting jobs, and returns True. Callers hold a lock, so that no job is still running when one
        returns. A job skips the lock, because it is inside a drain already."""
        with self._running_jobs if running.get() is None else nullcontext():
            self._drain()
        return True

    def release_held(self) -> bool:
        """Has the drain that runs the caller, if any, release what it holds. Returns True."""
        if (drain := running_drain.get(None)) is not None:
            drain.release_held()
        return True

    async def call_in_thread[T](self, act: Callable[[], T]) -> T:
        """Calls a function on another thread, which in Django is the one that has the test's transaction."""
        with awaited_here():
            if django_is_used():
                from asgiref.sync import sync_to_async

                return await sync_to_async(act)()
            return await asyncio.to_thread(act)


def _release_held() -> None:
    """Publishes a job that was enqueued after a session's commit. In production it waits until the session closes,
    but a test's session stays open."""
    if (held := imported("postroom.sqlalchemy.held_operations")) is not None:
        held.release_after_commit()
