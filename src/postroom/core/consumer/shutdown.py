"""Shuts a consumer down, and gives its running events time to finish."""

import asyncio
import logging
import time
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, Final

from msgspec import Struct

from postroom.brokers.base import Broker

from .cycle.settlement import Settlement
from .pool.placement import Placement
from .processes.executor_process import ExecutorProcess
from .processes.executors import Executors
from .queue_selection import abbreviate_names
from .queue_state import QueueState
from .recording.log import ConsumerLog, describe_event
from .recording.metrics import MetricsWriter
from .reporting import cut_offs
from .reporting.work_notices import WorkNotices
from .schedules.schedule_publisher import SchedulePublishers
from .session.subscriptions import Subscriptions
from .stop_request import StopRequest

log = logging.getLogger("postroom")

CLEANUP_TIMEOUT: Final = 2.0  # seconds after the grace period in which interrupted handlers can clean up
MIN_SETTLEMENT_TIME: Final = 3.0  # seconds for storing retries and dead letters, even after the grace period
GRACE_POLL_INTERVAL: Final = 0.01  # seconds between checks whether the executors have finished
KILL_POLL_INTERVAL: Final = 0.005  # seconds between checks whether the killed executors have exited
INTERRUPT_INTERVAL: Final = 0.05  # seconds between interruptions of an executor that is still running


class GracePeriod:
    """The time that running events get to finish at a shutdown.

    It lasts ``seconds``. With ``is_extensible``, it is extended while an event runs whose queue has the policy
    ``delays_shutdown``.
    """

    def __init__(self, executors: Executors, stop: StopRequest, seconds: float, *, is_extensible: bool) -> None:
        self._executors = executors
        self._stop = stop
        self._seconds = seconds
        self._is_extensible = is_extensible
        self._deadline = 0.0

    def describe(self) -> str:
        if any(map(self._delays_shutdown, self._executors.all)):
            return "as long as it takes"
        return f"up to {self._seconds:g} s"

    async def wait(self) -> None:
        """Begins the period, and waits until it is over or all executors have exited."""
        self._deadline = time.monotonic() + self._seconds
        while self._executors.all and time.monotonic() < self._deadline and not self._stop.immediate.is_set():
            if all(executor.workload.is_debugged for executor in self._executors.all):
                break  # Nobody would answer its prompt.
            await asyncio.sleep(GRACE_POLL_INTERVAL)
            if any(map(self._delays_shutdown, self._executors.all)):
                self._deadline = time.monotonic() + self._seconds

    @property
    def seconds_left(self) -> float:
        if self._stop.immediate.is_set():
            return 0.0
        return self._deadline - time.monotonic()

    def _delays_shutdown(self, executor: ExecutorProcess) -> bool:
        """Returns whether the shutdown waits for this executor without a deadline."""
        queues = (executor.workload.queues[slot[0].delivery.queue] for slot in executor.workload.running())
        return self._is_extensible and any(queue.policy.delays_shutdown for queue in queues)


class Shutdown(Struct, frozen=True, kw_only=True):
    """Stops the parts of a consumer that has executors."""

    broker: Broker
    queues: Mapping[str, QueueState]
    subscriptions: Subscriptions
    settlement: Settlement
    schedules: SchedulePublishers
    pools: Placement
    executors: Executors
    grace_period: GracePeriod
    metrics: MetricsWriter
    work_notices: WorkNotices
    log: ConsumerLog
    disconnect: Callable[[], Coroutine[Any, Any, None]]

    async def run(self, release: str) -> None:
        """Shuts the consumer down: returns unstarted events to the broker, interrupts those that outlast the grace
        period, and kills what is left. Then finishes settling, writes metrics and history, and disconnects.
        ``release`` is recorded with the events that are cut off."""
        self._log_start()
        self.pools.stop()
        schedules_task = asyncio.ensure_future(self.schedules.stop())
        for queue in self.queues.values():
            self.subscriptions.unsubscribe(queue)
        self.executors.shut_down()
        await self.grace_period.wait()
        unfinished_names = self._describe_running_events()
        cut_off_events = cut_offs.find_running_events(self.executors)
        recording_task = asyncio.ensure_future(cut_offs.record(self.broker, cut_off_events, release))
        await self._interrupt()
        for executor in self.executors.all:
            executor.kill()
        while self.executors.all:
            await asyncio.sleep(KILL_POLL_INTERVAL)
        for queue in self.queues.values():  # the events of executors that were killed
            self.settlement.give_back(queue.withdraw())
        await schedules_task
        # Retries that are still being stored get the rest of the grace period. RabbitMQ may need to create queues.
        await self.settlement.finish_before_exit(max(MIN_SETTLEMENT_TIME, self.grace_period.seconds_left))
        await asyncio.gather(self.metrics.finish(), self.work_notices.finish(), self.log.finish())
        await recording_task
        await self.disconnect()
        if unfinished_names:
            log.warning(
                "stopped. These jobs had not finished, and are back in the queue: %s",
                abbreviate_names(unfinished_names),
            )
        else:
            log.info("stopped")

    def _log_start(self) -> None:
        job_count = len(self._describe_running_events())
        summary = "nothing is running"
        if job_count:
            jobs_have = "job has" if job_count == 1 else "jobs have"
            summary = f"{job_count} running {jobs_have} {self.grace_period.describe()} to finish"
        log.info("stopping: %s", summary)

    async def _interrupt(self) -> None:
        """Interrupts the running events, and waits up to ``CLEANUP_TIMEOUT`` for their executors to exit."""
        busy_executors = [executor for executor in self.executors.all if executor.ready and executor.workload.events]
        for executor in busy_executors:
            executor.workload.cut_off()
        deadline = time.monotonic() + CLEANUP_TIMEOUT
        while True:
            busy_executors = [executor for executor in busy_executors if executor.status is None]
            if not busy_executors or time.monotonic() >= deadline:
                break
            for executor in busy_executors:
                # A handler is interrupted only once, but a flow may have begun another step.
                executor.interrupt_for_shutdown()
            await asyncio.sleep(INTERRUPT_INTERVAL)
        if blocked_names := self._describe_running_events():
            text = (
                "these jobs were killed before their cleanup had ended, because they did not stop for the shutdown: "
                "%s. They may have been blocked in a call without a timeout"
            )
            log.warning(text, abbreviate_names(blocked_names))

    def _describe_running_events(self) -> list[str]:
        """Returns the queue and id of each running event, for the log. An overdue one has failed already."""
        descriptions = []
        for executor in self.executors.all:
            for events in executor.workload.running():
                if executor.workload.overdue.isdisjoint(events):
                    descriptions += [describe_event(event.delivery) for event in events]
        return descriptions
