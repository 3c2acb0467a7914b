"""Zulip's queue API, so that a processor written for Zulip needs only other imports.

``assign_queue`` wraps each processor in an ordinary handler class. So a failed event is retried, and then kept."""

import inspect
import logging
import signal
import traceback
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from types import FrameType
from typing import Any, ClassVar, Final, TypeVar

from postroom import extend
from postroom.base.signals import Drop, TimeLimitReached
from postroom.base.system.annotations import signature
from postroom.base.system.durations import Duration, in_seconds
from postroom.errors import DeclarationError

__all__ = [
    "ConcreteQueueWorker",
    "InterruptConsumeError",
    "LoopQueueProcessingWorker",
    "QueueProcessingWorker",
    "WorkerTimeoutError",
    "assign_queue",
    "queue_event_on_commit",
    "queue_json_publish",
    "queue_json_publish_rollback_unsafe",
    "retry_event",
]

log = logging.getLogger("postroom")

MAX_REQUEST_RETRIES: Final = 3


class InterruptConsumeError(Exception):
    """Raise it in a processor to end the job, or the whole batch, without a retry."""


class WorkerTimeoutError(Exception):
    """Raised inside a processor at its time limit, unless the class overrides ``timer_expired``."""

    def __init__(self, queue_name: str, limit: int, event_count: int) -> None:
        super().__init__(queue_name, limit, event_count)
        self.queue_name, self.limit, self.event_count = self.args

    def __str__(self) -> str:
        return f"the processor of {self.queue_name} is over its limit of {self.limit * self.event_count:g} s"


class QueueProcessingWorker(ABC):
    """A processor of single jobs. Each process that serves its queue creates one instance.

    Attributes:
        MAX_CONSUME_SECONDS: The time limit for each job, 30 by default, or None for no limit.
        PREFETCH: How many jobs a worker holds, 100 by default.
        queue_name: The name of its queue.
        worker_num: The value of ``process_queue --worker_num``, or None.
    """

    MAX_CONSUME_SECONDS: Duration | None = 30
    PREFETCH = 100
    queue_name: str
    worker_num: int | None = None

    def __init__(self, threaded: bool = False, disable_timeout: bool = False, worker_num: int | None = None) -> None:
        self.threaded = threaded
        self.disable_timeout = disable_timeout
        if worker_num is not None:  # A subclass that does not pass it on keeps the value of --worker_num.
            self.worker_num = worker_num

    def setup(self) -> None:  # noqa: B027 - The hook is optional.
        """Runs once, before ``start``."""

    def start(self) -> None:  # noqa: B027 - The hook is optional.
        """Runs once, before the first job, and must return."""

    def stop(self) -> None:  # noqa: B027 - The hook is optional.
        """Runs when the process stops normally."""

    @abstractmethod
    def consume(self, event: dict[str, Any]) -> None:
        """Runs one job. An exception is a failed attempt.

        Args:
            event: The payload.
        """

    def timer_expired(self, limit: int, events: list[dict[str, Any]], signal: int, frame: FrameType | None) -> None:
        """Override this method to react to a timeout. Postroom first interrupts ``consume``, and then calls it.

        Raise ``InterruptConsumeError`` here to end the job without a retry. Otherwise the attempt has failed.

        Args:
            limit: ``MAX_CONSUME_SECONDS``, in seconds.
            events: The payloads that were being handled.
            signal: Always ``SIGALRM``.
            frame: The frame that was interrupted.
        """
        raise WorkerTimeoutError(self.queue_name, limit, event_count=len(events))


class LoopQueueProcessingWorker(QueueProcessingWorker):
    """A processor of batches, with the other methods of ``QueueProcessingWorker``. A batch has
    ``MAX_CONSUME_SECONDS`` for each of its jobs.

    Attributes:
        batch_size: A batch runs as soon as it has this many jobs, 100 by default.
        sleep_delay: How long an incomplete batch waits for more jobs, 1 second by default.
        retry_failed_batches: What follows an exception or the time limit. By default the batch does not run again, as
            in Zulip, and all its jobs become dead letters. If True, it runs again in halves, as for a
            ``BatchWorker``, which repeats what it had done.
    """

    batch_size = 100
    sleep_delay: Duration = 1
    retry_failed_batches: bool = False

    @abstractmethod
    def consume_batch(self, events: list[dict[str, Any]]) -> None:
        """Handles a batch. ``retry_failed_batches`` says what follows an exception.

        Args:
            events: The payloads.
        """

    def consume(self, event: dict[str, Any]) -> None:
        """Handles a batch of one, for tests that call it.

        Args:
            event: The payload.
        """
        self.consume_batch([event])


ConcreteQueueWorker = TypeVar("ConcreteQueueWorker", bound=QueueProcessingWorker)
"""A type variable for any processor, with which to annotate a decorator of its methods."""


def assign_queue[Processor: QueueProcessingWorker](
    queue_name: str, enabled: bool = True, is_test_queue: bool = False
) -> Callable[[type[Processor]], type[Processor]]:
    """Assigns the decorated processor to a queue. For options such as ``max_attempts``, declare a ``Queue`` first.

    Args:
        queue_name: The queue, which this declares if it is new.
        enabled: False declares the queue without this processor.
        is_test_queue: It has no effect, so ``process_queue --all`` serves such a queue too.

    Raises:
        DeclarationError: The class is not a complete processor, or the queue is assigned already.
    """

    def decorate(processor_class: type[Processor]) -> type[Processor]:
        is_processor = inspect.isclass(processor_class) and issubclass(processor_class, QueueProcessingWorker)
        if is_processor and not inspect.isabstract(processor_class):
            # Only the main thread can be interrupted in ``time.sleep``, and a kill would skip the hook.
            may_share_process = not _overrides_timer(processor_class)
            declare = extend.assign_queue(queue_name, enabled=enabled, thread_safe=may_share_process)
            declare(_make_handler_class(processor_class))
            processor_class.queue_name = queue_name
            if enabled and issubclass(processor_class, LoopQueueProcessingWorker):
                extend.current().extensions.install_once(_FailedBatches())
        else:
            message = (
                f"queue {queue_name!r}: {processor_class!r} must be a QueueProcessingWorker with consume, or a "
                "LoopQueueProcessingWorker with consume_batch; for other handlers, import assign_queue from postroom"
            )
            extend.refuse_declaration(DeclarationError(message))
        return processor_class

    return decorate


def queue_event_on_commit(queue_name: str, event: Mapping[str, Any]) -> None:
    """Enqueues a job as part of the open transaction, or at once if there is none.

    Args:
        queue_name: A declared queue.
        event: The payload.
    """
    extend.queue_json_publish(queue_name, event)


def queue_json_publish_rollback_unsafe(
    queue_name: str, event: Mapping[str, Any], processor: Callable[[Any], object] | None = None
) -> None:
    """Enqueues a job at once, even in a transaction that is rolled back later.

    Args:
        queue_name: A declared queue.
        event: The payload.
        processor: Never called. Zulip calls it only when it has no broker.
    """
    extend.queue_json_publish(queue_name, event, processor, outbox=False)


queue_json_publish = queue_json_publish_rollback_unsafe


def retry_event(
    queue_name: str, event: dict[str, Any], failure_processor: Callable[[dict[str, Any]], object]
) -> None:
    """Retries a job by enqueueing a copy of its payload at once. After three retries, it gives up.

    Args:
        queue_name: A declared queue.
        event: The payload. The copy counts the failures in its field ``failed_tries``.
        failure_processor: The function that is called with the payload when no retry is left.
    """
    event = {**event, "failed_tries": event.get("failed_tries", 0) + 1}
    if event["failed_tries"] <= MAX_REQUEST_RETRIES:
        queue_json_publish_rollback_unsafe(queue_name, event)
    else:
        failure_processor(event)


class _FailedBatches(extend.Extension):
    """Has the core bury the failed batches of each processor without ``retry_failed_batches``."""

    def policy(self, queue: str) -> extend.QueuePolicy | None:
        assignment = extend.find_assignment(queue)
        handler = None if assignment is None else assignment.target
        if inspect.isclass(handler) and issubclass(handler, _BatchAdapter) and not handler.retry_failed_batches:
            return extend.QueuePolicy(buries_failed_batches=True)
        return None


def _overrides_timer(processor_class: type[QueueProcessingWorker]) -> bool:
    return processor_class.timer_expired is not QueueProcessingWorker.timer_expired


def _find_interrupted_frame(error: BaseException) -> FrameType | None:
    """Returns the innermost frame outside Postroom, whose signal handler may have raised the error."""
    for frame, _ in reversed(list(traceback.walk_tb(error.__traceback__))):
        if not frame.f_globals.get("__name__", "").startswith("postroom."):
            return frame
    return None


def _make_handler_class(processor_class: type[QueueProcessingWorker]) -> type:
    """Returns a handler class with the processor's name, and with those of its attributes that set options."""
    base: type = _EventAdapter
    names = ["__module__", "__qualname__", "__doc__", "MAX_CONSUME_SECONDS", "PREFETCH"]
    if issubclass(processor_class, LoopQueueProcessingWorker):
        base = _BatchAdapter
        names += ["batch_size", "sleep_delay", "retry_failed_batches"]
    attributes = {name: getattr(processor_class, name) for name in names}
    seconds_per_event = in_seconds(processor_class.MAX_CONSUME_SECONDS) or 0
    attributes.update(processor_class=processor_class, seconds_per_event=seconds_per_event)
    return type(processor_class.__name__, (base,), attributes)


class _Adapter:
    """Runs a processor. It is kept in ``__wrapped__``, where the core looks for whatever it must warn about."""

    _postroom_option_place: ClassVar = extend.OptionPlace.QUEUE
    processor_class: ClassVar[type[QueueProcessingWorker]]
    seconds_per_event: ClassVar[int]
    queue_name: str
    worker_num: int | None

    def start(self) -> None:
        # The name is set before ``__init__`` reads it, because a class may be assigned to several queues.
        processor: Any = self.processor_class.__new__(self.processor_class)
        processor.queue_name = self.queue_name
        processor.worker_num = self.worker_num
        arguments = {"threaded": False, "disable_timeout": False, "worker_num": self.worker_num}
        parameters = signature(processor.__init__).parameters  # Older versions of Zulip have fewer arguments.
        processor.__init__(**{name: value for name, value in arguments.items() if name in parameters})
        self.__wrapped__ = processor
        processor.setup()
        processor.start()

    def stop(self) -> None:
        self.__wrapped__.stop()

    def run(self, consume: Callable[[], Any], events: list[Any], limit: float | None) -> Any:
        """Calls ``consume``. ``limit`` replaces the time limit of the queue or the event, unless it is None."""
        try:
            return self._run_within_limit(consume, events, limit)
        except InterruptConsumeError as error:
            if len(events) == 1:
                raise Drop(f"the processor raised {error!r}") from error
            # ``Drop`` would split the batch, and run its halves again.
            log.info("a batch of %d jobs of %s ended with %r", len(events), self.queue_name, error)
            return None

    def _run_within_limit(self, consume: Callable[[], Any], events: list[Any], limit: float | None) -> Any:
        def make_timeout_error(message: str) -> BaseException:
            if not _overrides_timer(self.processor_class):
                return WorkerTimeoutError(self.queue_name, self.seconds_per_event, len(events))
            return TimeLimitReached(message)  # No ``except Exception`` keeps this one from reaching the override.

        try:
            if self.seconds_per_event:
                extend.current_attempt().restart_time_limit(limit, None, make_timeout_error)
            return consume()
        except TimeLimitReached as error:
            frame = _find_interrupted_frame(error)
            self.__wrapped__.timer_expired(self.seconds_per_event, events, signal.SIGALRM, frame)
            raise


class _EventAdapter(_Adapter, extend.Worker[Any]):
    def consume(self, event: Any) -> Any:
        return self.run(lambda: self.__wrapped__.consume(event), [event], limit=None)


class _BatchAdapter(_Adapter, extend.BatchWorker[Any]):
    retry_failed_batches: ClassVar[bool]

    def consume_batch(self, events: list[Any]) -> Any:
        limit = self.seconds_per_event * len(events)
        return self.run(lambda: self.__wrapped__.consume_batch(events), list(events), limit)
