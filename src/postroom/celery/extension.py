"""Attaches a Celery application to the consumer and its executors."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import cached_property

from celery import Celery
from celery.utils.time import rate
from msgspec import structs

from postroom.base.policy.report import ConsumerMoment
from postroom.base.policy.startup import PoolFlags, Startup
from postroom.base.wire.headers import MAX_NAME_LENGTH
from postroom.base.wire.reserved_names import BEAT_PREFIX, CELERY_PREFIX, celery_queue
from postroom.errors import DeclarationError
from postroom.extend import Ending, Extension, Interest, MissingFunction, PoolRequest, QueuePolicy, current

from . import backend_extension, beat, endings
from .doctor import Doctor
from .message import TaskMessage
from .queues import assign_tasks, names
from .revocations import TaskRevocations
lazy from .lifecycle import Lifecycle
lazy from .move import move
lazy from .worker import TaskRunner


class CeleryExtension(Extension):
    """Assigns the handler of ``app`` to Celery's queues, and has them run as Celery's worker would."""

    def __init__(self, app: Celery) -> None:
        self.app = app
        self._lifecycle: Lifecycle | None = None  # only for a consumer of Celery's queues
        self._is_attached = False

    def attach(self, queues: Sequence[str] | None = None) -> None:
        """Reads the application's settings, installs the other extensions for it, and declares these queues of
        Celery's, or else all that it names."""
        if not self._is_attached:
            self._is_attached = True
            backend_extension.install(self.app)
            beat.install(self.app)
            current().extensions.install(TaskRevocations(self.app))
            current().extensions.install(Doctor(self.app))
        for name in names(self.app) if queues is None else queues:
            self.declare(celery_queue(name))

    def on_startup(self, startup: Startup, flags: PoolFlags) -> None:
        task_queues = [queue for queue in startup.queues if queue.startswith(CELERY_PREFIX)]
        if startup.queues and not task_queues:
            self.attach()
            return
        from . import worker  # noqa: F401 - the forked executors share it

        lifecycle = self._lifecycle = Lifecycle(self.app, flags)
        selected = lifecycle.start([queue.removeprefix(CELERY_PREFIX) for queue in task_queues])
        startup.announces |= lifecycle.announces
        startup.main_process = "parent" if lifecycle.forks else "executor"
        self.attach(None if task_queues else selected)
        if task_queues:
            startup.queues = [
                *map(celery_queue, selected),
                *(name for name in startup.queues if name not in task_queues),
            ]
            if not startup.queues:
                raise DeclarationError(
                    "a receiver of Celery's signals has deselected every queue that the command names: name another"
                )

    def declare(self, queue: str) -> None:
        if not queue.startswith(CELERY_PREFIX) or queue in current().registry.assignments:
            return

        def run_task(message: TaskMessage) -> None:
            self._runner.run(message)

        conf = self.app.conf
        tasks = conf.worker_max_tasks_per_child
        kibibytes = conf.worker_max_memory_per_child
        if self._lifecycle is not None:
            tasks, kibibytes = self._lifecycle.limits_per_child
        options = {
            "search_by": conf.get("postroom_search_by", ()),
            "recycle_events": tasks or None,
            "recycle_memory": int(kibibytes * 1024) if kibibytes else None,
        }
        if (keep_details := conf.get("postroom_keep_details")) is not None:
            options["keep_details"] = keep_details
        assign_tasks(queue, run_task, options, companions=beat.queues(), preflight=self._find_task)

    def _find_task(self, message: TaskMessage, event: object) -> None:
        if message.task not in self.app.tasks:
            raise MissingFunction(message.task)

    def policy(self, queue: str) -> QueuePolicy | None:
        if queue.startswith(CELERY_PREFIX):
            return self._policy
        if queue not in beat.queues():
            return None
        # If the main process runs the tasks itself, that of the entries must not send its signals a second time.
        is_forked = self._lifecycle is None or self._lifecycle.forks
        return structs.replace(self._policy, is_scheduler=True, ticks_may_overlap=True, needs_main_process=is_forked)

    def before_fork(self) -> None:
        if self._lifecycle is not None:
            self._lifecycle.close_caches()

    def around_serving(self, queues: Sequence[str], index: int) -> AbstractContextManager[object]:
        if self._lifecycle is None:
            return nullcontext()
        if any(queue.startswith(CELERY_PREFIX) for queue in queues):
            return self._lifecycle.process(index)
        if any(queue.startswith(BEAT_PREFIX) for queue in queues):
            self._lifecycle.drop_inherited_connections()
        return nullcontext()

    def on_consumer(self, moment: ConsumerMoment) -> None:
        if self._lifecycle is not None:
            self._lifecycle.announce(moment)

    def interest(self, queue: str) -> Interest:
        return Interest.UNSEEN if queue.startswith(CELERY_PREFIX) else Interest.NONE

    def on_ended(self, ending: Ending) -> None:
        endings.record(self.app, ending, self._sender)

    def event_names(self) -> Iterator[tuple[str, str]]:
        for name, task in self.app.tasks.items():
            if name.startswith("celery."):
                continue
            queue = getattr(task, "queue", None)
            options = {"queue": queue} if queue else {}
            try:
                routed = celery_queue(self.app.amqp.router.route(options, name, task_type=task)["queue"].name)
            except Exception:  # noqa: BLE001, S112 - the application's router may need the arguments of a call
                continue
            if routed in current().registry.assignments:
                yield routed, name[:MAX_NAME_LENGTH]

    def move_in(self, url: str, queues: list[str], progress: Callable[[int], None]) -> Iterator[tuple[str, int]]:
        return move(self.app, url, queues, progress)

    @cached_property
    def _runner(self) -> TaskRunner:
        return TaskRunner(self.app, self._sender)

    @cached_property
    def _sender(self) -> Lifecycle:
        """Stands for Celery's consumer in signals, also in a process that has started no worker, such as a test."""
        return self._lifecycle or Lifecycle(self.app, PoolFlags())

    @cached_property
    def _start_intervals(self) -> dict[str, float]:
        tasks = {} if self.app.conf.worker_disable_rate_limits else self.app.tasks
        rates = {name[:MAX_NAME_LENGTH]: rate(task.rate_limit) for name, task in tasks.items()}
        return {name: 1 / per_second for name, per_second in rates.items() if per_second}

    @property
    def _policy(self) -> QueuePolicy:
        """The policy that makes a consumer run tasks as Celery's worker does."""
        pool = PoolRequest()
        if self._lifecycle is not None:
            pool = PoolRequest(processes=self._lifecycle.concurrency, threads=self._lifecycle.threads)
        return QueuePolicy(
            requested_pool=pool,
            stays_in_pool=True,
            may_take_last_thread=True,
            needs_main_process=True,
            awaits_predecessor=True,
            stops_at_memory_limit=True,
            reuses_interrupted_thread=True,
            recycle_counts_all=True,
            delays_shutdown=True,
            records_starts=True,
            start_intervals=self._start_intervals,
            sets_time_limits=True,
            logs_failures=True,
            sibling_prefix=CELERY_PREFIX,
        )
