"""Assigns queues to executor pools, and replaces the pools when the code is reloaded."""

import asyncio
import logging
import time
from collections.abc import Callable, Mapping

from postroom.base.policy.main_thread import wants_main_thread
from postroom.base.policy.startup import PoolFlags
from postroom.core.consumer.processes.blocked_loop import BLOCKS_LOOP
from postroom.core.consumer.processes.executor_process import ExecutorProcess
from postroom.core.consumer.processes.executors import Executors, Template, Updated
from postroom.core.consumer.queue_state import QueueState
from postroom.core.consumer.session.served_queues import ServedQueues
from postroom.core.consumer.sizing.adaptive import AdaptiveSize
from postroom.core.consumer.sizing.declared import DeclaredSize
from postroom.core.consumer.sizing.fixed import FixedSize
from postroom.core.consumer.sizing.resources import Resources
from postroom.core.consumer.sizing.size import PoolSize, is_elastic
from postroom.core.executor.protocol import Declared, QueueDeclaration
from postroom.core.queues.options import DEFAULT_TIMEOUT, HandlerKind
from postroom.errors import DeclarationError, PostroomError

from .executor_pool import CreatePool, ExecutorPool

log = logging.getLogger("postroom")

PROCESS_POOL, SHARED, SHARED_ASYNC, SINGLE_THREADED, OWN = range(5)
"""The kinds of pools, in the order in which they start."""


class Placement:
    """Decides which queues share a pool, according to the command's ``flags``: see ``_pool_key``. A queue that may
    have blocked a shared event loop later gets a pool of its own. So does one whose handler needs the main thread,
    unless its pool can give it that.

    ``choose`` returns the queues to serve after a reload, or raises PostroomError. ``served`` is called with
    the queues whenever new pools take over."""

    def __init__(
        self,
        executors: Executors,
        queues: Mapping[str, QueueState],
        served_queues: ServedQueues,
        create_pool: CreatePool,
        flags: PoolFlags,
        choose: Callable[[Declared], list[QueueDeclaration]],
        served: Callable[[list[QueueDeclaration]], None],
    ) -> None:
        self._serving: list[ExecutorPool] = []
        self._executors = executors
        self._queues = queues
        self._served_queues = served_queues
        self._create_pool = create_pool
        self._flags = flags
        self._shared_size = _shared_size(flags)
        self._resources = Resources(flags)
        self._choose = choose
        self._served = served
        self._reloading: asyncio.Task[None] | None = None
        self._need_main_thread: set[str] = set()

    def start(self, first: ExecutorProcess, declared: Declared, queues: list[QueueDeclaration]) -> None:
        """Serves these queues. ``first`` is an executor that has already imported the application."""
        template = Template()
        self._take_over(self._form(queues, first, declared, template), template)

    def stop(self) -> None:
        """Stops taking events and starting executors, and cancels a reload in progress."""
        if self._reloading is not None:
            self._reloading.cancel()
        for pool in self._serving:
            pool.stop()
        if not self._executors.template.has_main:  # otherwise a process for hooks would repeat the startup
            self._executors.discard(self._executors.template)

    def _form(
        self, queues: list[QueueDeclaration], first: ExecutorProcess, declared: Declared, template: Template
    ) -> list[ExecutorPool]:
        """Creates, starts and returns the pools for these queues. The first pool adopts the executor ``first``, from
        which ``template`` is forked if further executors will be needed, unless it becomes the main process."""
        pools: list[ExecutorPool] = []
        self._resources.use_database(declared.database)

        def add(group: list[QueueDeclaration], size: PoolSize) -> ExecutorPool:
            apart = self._create_pool(group, size, split, template)
            pools.append(apart)
            if pools is self._serving:
                apart.serve()
            return apart

        def split(unable: list[QueueDeclaration], reasons: dict[str, str]) -> None:
            """Moves queues whose handlers cannot start to a separate pool, so that the others keep running. Each
            queue whose handler needs the main thread, or may have blocked the event loop, gets its own pool."""
            blocking = [queue for queue in unable if reasons[queue.name] == BLOCKS_LOOP]
            for queue in blocking:
                add([queue], self._own_size(queue)).start()
            misplaced = [queue for queue in unable if wants_main_thread(reasons[queue.name])]
            for queue in misplaced:
                log.info("%s gets an executor of its own, because its handler needs the main thread", queue.name)
                self._need_main_thread.add(queue.name)
                add([queue], self._own_size(queue)).start()
            if others := [queue for queue in unable if queue not in misplaced + blocking]:
                apart = add(others, self._size_of(others))
                apart.starts.failed({queue.name: reasons[queue.name] for queue in others})
                apart.start()

        for group, size in self._groups(queues):
            add(group, size)
        # A single executor is not worth the memory of a template, until it has to be replaced.
        recycles = any(queue.recycle_events or queue.recycle_memory for queue in queues)
        template.has_main = declared.startup.main_process is not None
        is_parent = self._executors.make_main(first, declared, template)
        runs_hooks = declared.startup.announces or template.has_main  # a new import would repeat the startup
        # Otherwise a job would have to wait for an import, or share the GIL with one that computes.
        may_split = len(queues) > 1 and any(pool.is_adaptive for pool in pools)
        if recycles or runs_hooks or may_split or sum(pool.processes for pool in pools) > 1:
            self._executors.make_template(first, declared, template)
        pools[0].start(None if is_parent else first)
        for pool in pools[1:]:
            pool.start()
        return pools

    def _groups(self, queues: list[QueueDeclaration]) -> list[tuple[list[QueueDeclaration], PoolSize]]:
        """Returns the queues and the size of each pool."""
        groups: dict[tuple[int, str], list[QueueDeclaration]] = {}
        has_loop = any(queue.kind.is_async for queue in queues)
        for queue in queues:
            groups.setdefault(self._pool_key(queue, len(queues) == 1, has_loop), []).append(queue)
        # The first pool adopts the first executor.
        ordered = sorted(groups.items(), key=lambda item: item[0][0])
        return [
            (group, self._own_size(group[0]) if rank == OWN else self._size_of(group)) for (rank, _), group in ordered
        ]

    def _pool_key(self, queue: QueueDeclaration, is_only: bool, has_loop: bool) -> tuple[int, str]:
        """Returns a key that is equal for the queues of one pool. ``is_only`` means that the consumer has no other
        queue, and ``has_loop`` that it has an async one."""
        if queue.policy.process_pool and self._shared_size is None:
            return PROCESS_POOL, ""
        if queue.name in self._need_main_thread:
            return OWN, queue.name
        if self._shared_size is not None or self._flags.adapts:
            if queue.dedicated and not is_only:
                return OWN, queue.name
            if queue.thread_safe:
                return SHARED, ""
            if queue.kind is not HandlerKind.FUNCTION:  # it may have a thread or an event loop of its own
                return OWN, queue.name
            if self._shared_size is not None and (self._shared_size.threads > 1 or has_loop):
                return SINGLE_THREADED, ""
            return SHARED, ""
        if not _is_small(queue):
            return OWN, queue.name
        # They are kept apart so that a plain handler that computes, hangs or crashes does not hold up the event loop.
        return (SHARED_ASYNC if queue.kind.is_async else SHARED), ""

    def _size_of(self, queues: list[QueueDeclaration]) -> PoolSize:
        """Returns the size of a pool that these queues share."""
        if threads := max(queue.policy.pool_threads or 0 for queue in queues):
            return FixedSize(1, threads, self._flags.adapts)
        if self._shared_size is not None:
            threads = self._shared_size.threads if any(queue.thread_safe for queue in queues) else 1
            return FixedSize(self._shared_size.processes, threads, self._flags.adapts).fitted(queues)
        if all(queue.policy.process_pool for queue in queues):
            processes = max(queue.policy.pool_size or self._flags.cores for queue in queues)
            return FixedSize(processes, 1, is_worker=False)
        if self._flags.adapts:
            return AdaptiveSize(queues, self._resources)
        return DeclaredSize(1, is_worker=False)

    def _own_size(self, queue: QueueDeclaration) -> PoolSize:
        """Returns the size of a pool that has only this queue."""
        # Under a fixed size, only a dedicated queue has asked for processes beside it.
        may_grow = self._flags.adapts and (self._shared_size is None or queue.dedicated)
        if may_grow and is_elastic(queue) and queue.name not in self._need_main_thread:
            return AdaptiveSize([queue], self._resources)
        return DeclaredSize(queue.processes or 1, self._flags.adapts)

    def _take_over(self, fresh: list[ExecutorPool], template: Template) -> None:
        """Makes the ``fresh`` pools serve their queues, and ``template`` the one to fork from. The old executors
        finish their running events and exit."""
        old, self._serving = self._serving, fresh
        for pool in old:
            for executor in pool.stop():
                executor.end()
        self._executors.discard(self._executors.template)
        self._executors.template = template
        declarations = [declaration for pool in fresh for declaration in pool.declarations]
        self._served_queues.serve(declarations)
        for pool in fresh:
            pool.serve()
        self._served(declarations)

    # Reloading: new executors import the code, while the connection and the events in flight stay

    def reload(self) -> None:
        """Reloads the code, restarting any reload in progress. If the new code cannot start, logs the error and keeps
        the old code running. Does nothing during a shutdown."""
        if self._executors.is_shutting_down:
            return
        if self._reloading is not None:
            self._reloading.cancel()
        self._reloading = asyncio.get_running_loop().create_task(self._reload())

    async def _reload(self) -> None:
        began = time.monotonic()
        fresh: list[ExecutorPool] = []
        template = Template()
        try:
            self._executors.release.follow()
            first, declared = await self._executors.first()
            try:
                fresh = self._form(self._choose(declared), first, declared, template)
            except PostroomError:
                first.kill()
                raise
            await self._started(fresh)
        except (PostroomError, OSError, asyncio.CancelledError) as error:
            for pool in fresh:
                for executor in pool.stop():
                    executor.kill()
            self._executors.discard(template)
            if isinstance(error, asyncio.CancelledError):
                raise
            self._executors.release.go_back()
            if not isinstance(error, Updated):
                log.error(
                    "the new code cannot start, and the old code keeps running until the next reload:\n%s", error
                )
            return
        self._executors.release.keep()
        self._take_over(fresh, template)
        names = ", ".join(sorted(name for pool in fresh for name in pool.names))
        log.info("loaded the new code in %.1f s: consuming %s", time.monotonic() - began, names)

    async def _started(self, fresh: list[ExecutorPool]) -> None:
        """Waits until the new pools have started, and raises DeclarationError if a queue cannot start. Queues that
        already failed with the old code may fail again, unless all queues did."""
        queues = self._queues.values()
        could_not = {queue.name for queue in queues if not queue.subscription.executors}
        if len(could_not) == len(queues):
            could_not = set()
        for pool in fresh:  # grows when a queue gets a pool of its own
            reasons = await pool.starts.first
            if reasons.keys() - could_not:
                raise DeclarationError("\n".join(f"{name}: {reason}" for name, reason in reasons.items()))


def _shared_size(flags: PoolFlags) -> FixedSize | None:
    """Returns the size that the command's flags give to the pool that all queues share, or None if they give none."""
    processes = flags.processes or flags.concurrency
    if not (processes or flags.threads):
        return None
    return FixedSize(processes or flags.cores, flags.threads or 1, flags.adapts)


def _is_small(queue: QueueDeclaration) -> bool:
    """Returns whether the queue may share an executor: it is thread-safe and not dedicated, runs one event at a time,
    and has at most the default time limit. So little is lost if an event of another queue kills the executor."""
    short = queue.timeout is not None and queue.timeout <= DEFAULT_TIMEOUT
    single = (queue.processes or 1) == (queue.concurrency or 1) == 1
    return short and single and queue.thread_safe and not queue.dedicated
