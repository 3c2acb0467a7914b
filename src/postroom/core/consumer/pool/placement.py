"""Creates the pools that the planner asks for, and replaces them when the code is reloaded."""

import asyncio
import logging
import time
from collections.abc import Callable, Mapping
from functools import partial

from postroom.base.policy.startup import PoolFlags
from postroom.base.system.background_tasks import BackgroundTasks
from postroom.core.consumer.planning.plan import Move, MoveReason, PoolPlan, Sizing
from postroom.core.consumer.planning.planner import plan_move, plan_queues
from postroom.core.consumer.planning.presets import Preset
from postroom.core.consumer.processes.executor_process import ExecutorProcess
from postroom.core.consumer.processes.executors import Executors, PostroomUpdatedError, Template
from postroom.core.consumer.queue_state import QueueState
from postroom.core.consumer.session.served_queues import ServedQueues
from postroom.core.consumer.sizing.adaptive import AdaptiveSize
from postroom.core.consumer.sizing.fixed import FixedSize
from postroom.core.consumer.sizing.resources import Resources
from postroom.core.consumer.sizing.size import PoolSize
from postroom.core.consumer.state.reload_state import ReloadState
from postroom.core.executor.protocol import Declared, QueueDeclaration
from postroom.errors import DeclarationError, PostroomError

from .executor_pool import CreatePool, ExecutorPool

log = logging.getLogger("postroom")


class Placement:
    """Carries out the plan for the command's ``flags`` and ``preset``, and asks the planner again whenever a queue
    has to leave its pool.

    ``choose`` returns the queues to serve after a reload, or raises PostroomError. ``served`` is called with
    the queues whenever new pools take over."""

    def __init__(
        self,
        executors: Executors,
        queues: Mapping[str, QueueState],
        served_queues: ServedQueues,
        create_pool: CreatePool,
        flags: PoolFlags,
        preset: Preset,
        choose: Callable[[Declared], list[QueueDeclaration]],
        served: Callable[[list[QueueDeclaration]], None],
    ) -> None:
        self._serving: list[ExecutorPool] = []
        self._executors = executors
        self._queues = queues
        self._served_queues = served_queues
        self._create_pool = create_pool
        self._flags = flags
        self._preset = preset
        self._resources = Resources(flags)
        self._choose = choose
        self._served = served
        self.reload_state = ReloadState()
        self._reloading = BackgroundTasks()
        self._need_main_thread: set[str] = set()

    def start(self, first: ExecutorProcess, declared: Declared, queues: list[QueueDeclaration]) -> None:
        """Serves these queues. ``first`` is an executor that has already imported the application."""
        template = Template()
        self._take_over(self._form(queues, first, declared, template), template)

    def stop(self) -> None:
        """Stops taking events and starting executors, and cancels a reload in progress."""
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
        if not queues:
            first.kill()
            return []
        pools: list[ExecutorPool] = []
        self._resources.use_database(declared.database)

        def add(plan: PoolPlan) -> ExecutorPool:
            pool = self._create_pool(self._create_size(plan), split, self._size_for_main_thread, template)
            pools.append(pool)
            if pools is self._serving:
                pool.serve()
            return pool

        def split(leaving: list[QueueDeclaration], moves: dict[str, Move]) -> None:
            """Starts new pools for queues that have left theirs."""
            for reason in MoveReason:
                group = [queue for queue in leaving if moves[queue.name].reason is reason]
                if reason is MoveReason.NEEDS_MAIN_THREAD:
                    self._remember_main_thread(group)
                for plan in plan_move(group, reason, self._flags, self._preset):
                    pool = add(plan)
                    if reason is MoveReason.CANNOT_START:
                        pool.starts.failed({name: moves[name].error for name in plan.queues})
                    pool.start()

        for plan in plan_queues(queues, self._flags, self._preset, need_main_thread=self._need_main_thread):
            add(plan)
        # A single executor is not worth the memory of a template, until it has to be replaced.
        recycles = any(queue.recycle_events or queue.recycle_memory for queue in queues)
        template.has_main = declared.startup.main_process is not None
        is_parent = self._executors.make_main(first, declared, template)
        runs_hooks = declared.startup.announces or template.has_main  # a new import would repeat the startup
        # Otherwise a job would have to wait for an import, or share the GIL with one that computes.
        may_split = len(queues) > 1 and any(pool.size.plan.may_grow for pool in pools)
        if recycles or runs_hooks or may_split or sum(pool.processes for pool in pools) > 1:
            self._executors.make_template(first, declared, template)
        pools[0].start(None if is_parent else first)
        for pool in pools[1:]:
            pool.start()
        return pools

    def _create_size(self, plan: PoolPlan) -> PoolSize:
        for name, queue in plan.queues.items():
            text = "%s runs up to %d at a time, in a pool of %s size: %s"
            log.debug(text, name, queue.bounds.total, plan.sizing, queue.reason)
        sizes: dict[Sizing, Callable[[PoolPlan], PoolSize]] = {
            Sizing.DECLARED: PoolSize,
            Sizing.FIXED: FixedSize,
            Sizing.ADAPTIVE: partial(AdaptiveSize, resources=self._resources),
        }
        return sizes[plan.sizing](plan)

    def _size_for_main_thread(self, queue: QueueDeclaration) -> PoolSize:
        (plan,) = plan_move([queue], MoveReason.NEEDS_MAIN_THREAD, self._flags, self._preset)
        return self._create_size(plan)

    def _remember_main_thread(self, queues: list[QueueDeclaration]) -> None:
        """Notes that these queues need the main thread, so that they need not fail again after a reload."""
        for queue in queues:
            log.info("%s gets an executor of its own, because its handler needs the main thread", queue.name)
            self._need_main_thread.add(queue.name)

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
        self._reloading.cancel()
        self.reload_state.begin(time.monotonic())
        self._reloading.start(self._reload())

    async def _reload(self) -> None:
        began = time.monotonic()
        fresh: list[ExecutorPool] = []
        template = Template()
        try:
            self._executors.release.follow()
            first, declared = await self._executors.import_application()
            try:
                fresh = self._form(self._choose(declared), first, declared, template)
            except Exception:
                first.kill()
                raise
            await self._started(fresh)
        except (Exception, asyncio.CancelledError) as error:
            for pool in fresh:
                for executor in pool.stop():
                    executor.kill()
            self._executors.discard(template)
            if isinstance(error, asyncio.CancelledError):
                raise
            self._executors.release.go_back()
            self.reload_state.fail(error)
            if not isinstance(error, PostroomUpdatedError):
                text = "the new code cannot start, and the old code keeps running until the next reload:\n%s"
                log.error(text, error, exc_info=not isinstance(error, PostroomError | OSError))
            return
        self._executors.release.keep()
        self._take_over(fresh, template)
        self.reload_state.succeed()
        names = ", ".join(sorted(name for pool in fresh for name in pool.names))
        log.info("loaded the new code in %.1f s: consuming %s", time.monotonic() - began, names or "nothing")

    async def _started(self, fresh: list[ExecutorPool]) -> None:
        """Waits until the new pools have started, and raises DeclarationError if a queue cannot start. Queues that
        already failed with the old code may fail again, unless all queues did."""
        queues = [queue for queue in self._queues.values() if not queue.subscription.is_dropped]
        could_not = {queue.name for queue in queues if not queue.subscription.executors}
        if len(could_not) == len(queues):
            could_not = set()
        for pool in fresh:  # grows when a queue gets a pool of its own
            reasons = await pool.starts.first
            if reasons.keys() - could_not:
                raise DeclarationError("\n".join(f"{name}: {reason}" for name, reason in reasons.items()))
