"""The planner's answers, and the reasons for which it is asked again."""

from enum import StrEnum

from msgspec import Struct

from postroom.base.policy.report import Bottleneck
from postroom.core.executor.protocol import QueueDeclaration


class Sizing(StrEnum):
    """How a pool divides its slots. The package ``sizing`` has a class for each way."""

    DECLARED = "declared"
    FIXED = "fixed"
    ADAPTIVE = "adaptive"


class PoolReason(StrEnum):
    """Why a queue is in its pool. The values are for the log."""

    DEFAULT = "nothing sets it apart"
    REQUESTED = "the application has chosen its kind of pool"
    DEDICATED = "it is dedicated"
    NOT_THREAD_SAFE = "it is not thread-safe"
    SCHEDULER = "it enqueues scheduled jobs, and other queues could fill their pool"


class MoveReason(StrEnum):
    """Why a queue has to leave the pool that was planned for it."""

    BLOCKS_LOOP = "its job was running while the shared event loop was blocked"
    NEEDS_MAIN_THREAD = "its handler needs the main thread"
    CANNOT_START = "its handler cannot start"


class Move(Struct, frozen=True):
    """A request to move a queue. ``error`` is what the log shows for a handler that cannot start."""

    reason: MoveReason
    error: str = ""


class ConcurrencyBounds(Struct, frozen=True):
    """How many events of a queue may run at a time: ``per_executor`` in one executor, and ``total`` in the pool. It
    runs in at most ``executors`` of them. A batch counts as one event."""

    executors: int
    per_executor: int
    total: int


class QueuePlan(Struct, frozen=True):
    """How one queue runs in its pool."""

    declaration: QueueDeclaration
    reason: PoolReason | MoveReason
    """Why it is in this pool."""
    bounds: ConcurrencyBounds
    """The most events that can ever run at a time."""
    bottleneck: Bottleneck
    """Why no more run, until something has been measured."""
    is_elastic: bool = False
    """Whether measurements choose its concurrency within the bounds."""
    is_exclusive: bool = False
    """Whether the pool must keep other events out of an executor that runs one of this queue."""
    has_one_executor: bool = False
    """Whether its running events must all be in the same executor."""


class PoolPlan(Struct, frozen=True, kw_only=True):
    """A group of queues that share their executors."""

    queues: dict[str, QueuePlan]
    sizing: Sizing
    processes: int
    """The number of executors with which it begins."""
    threads: int | None = None
    """The most threads that the synchronous handlers of an executor share, or None if each queue has its own."""
    shared_slots: int | None = None
    """The most events that all its synchronous handlers run together, if that number is fixed."""
    may_grow: bool = False
    """Whether it may start further executors at any time."""
    offers_main_thread: bool = False
    """Whether an event that is alone in an executor runs on the main thread, although there are other threads."""
    reports_database_use: bool = False
    """Whether its executors report that an event uses the database while that event is still running."""
    splits_blocked_loops: bool = True
    """Whether an async queue that blocks the shared event loop gets another pool."""

    @property
    def declarations(self) -> list[QueueDeclaration]:
        return [queue.declaration for queue in self.queues.values()]
