"""Attaches a Celery application to the consumer and its executors."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import cached_property
from typing import TYPE_CHECKING

from celery import Celery
from celery.utils.time import rate

from postroom.base.policy.report import ConsumerMoment
from postroom.base.wire.headers import MAX_NAME_LENGTH
from postroom.base.wire.reserved_names import CELERY_PREFIX
from postroom.extend import AssignQueue, Extension, QueuePolicy, current

from . import beat
from .message import TaskMessage
from .queues import declared

if TYPE_CHECKING:
    from .lifecycle import Lifecycle
    from .worker import TaskRunner


class CeleryExtension(Extension):
    """Assigns the worker of ``app`` to Celery's queues, and has them run as Celery's prefork worker would."""

    def __init__(self, app: Celery) -> None:
        self.app = app
        self._lifecycle: Lifecycle | None = None  # only for a consumer of Celery's queues

    def declare(self, queue: str) -> None:
        if not queue.startswith(CELERY_PREFIX) or queue in current().registry.assignments:
            return

        def run_task(message: TaskMessage) -> None:
            self._runner.run(message)

        conf = self.app.conf
        declared(queue)._keep_history(conf.get("postroom_search_by", ()), conf.get("postroom_keep_details", False))
        kibibytes = self.app.conf.worker_max_memory_per_child
        AssignQueue(
            declared(queue),
            timeout=None,
            recycle_events=self.app.conf.worker_max_tasks_per_child or None,
            recycle_memory=int(kibibytes * 1024) if kibibytes else None,
        )._register(run_task, companions=beat.queues())

    def policy(self, queue: str) -> QueuePolicy | None:
        return self._policy if queue.startswith(CELERY_PREFIX) or queue in beat.queues() else None

    def before_serving(self, queues: Sequence[str]) -> bool:
        if not (ours := [queue for queue in queues if queue.startswith(CELERY_PREFIX)]):
            return False
        from . import worker  # noqa: F401 - the forked executors share it
        from .lifecycle import Lifecycle

        self._lifecycle = Lifecycle(self.app)
        return self._lifecycle.start(ours)

    def around_serving(self, queues: Sequence[str]) -> AbstractContextManager[object]:
        if self._lifecycle is None or not any(queue.startswith(CELERY_PREFIX) for queue in queues):
            return nullcontext()
        return self._lifecycle.process()

    def on_consumer(self, moment: ConsumerMoment) -> None:
        if self._lifecycle is not None:
            self._lifecycle.announce(moment)

    def move_in(self, url: str, queues: list[str], progress: Callable[[int], None]) -> Iterator[tuple[str, int]]:
        from .move import move  # only the command needs it

        return move(self.app, url, queues, progress)

    @cached_property
    def _runner(self) -> "TaskRunner":
        from .worker import TaskRunner

        return TaskRunner(self.app)

    @cached_property
    def _policy(self) -> QueuePolicy:
        conf = self.app.conf
        tasks = {} if conf.worker_disable_rate_limits else self.app.tasks
        rates = {name[:MAX_NAME_LENGTH]: rate(task.rate_limit) for name, task in tasks.items()}
        return QueuePolicy(
            process_pool=True,
            pool_size=int(conf.worker_concurrency or 0) or None,
            recycle_counts_all=True,
            delays_shutdown=True,
            records_starts=True,
            start_intervals={name: 1 / each for name, each in rates.items() if each},
            sets_time_limits=True,
            sibling_prefix=CELERY_PREFIX,
        )
