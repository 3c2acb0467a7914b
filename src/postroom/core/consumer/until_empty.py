"""Decides when a consumer with ``--until-empty`` has nothing left to do, or cannot finish."""

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec import Struct

from postroom.base.databases.origin import HeldBack
from postroom.base.system.threads import in_background
from postroom.base.text.shell import shell_command
from postroom.base.wire.reserved_names import ALL_QUEUES
from postroom.brokers.base import Broker
from postroom.brokers.interface.inspection import Figures
from postroom.brokers.session import Session
from postroom.errors import BrokerError, PostroomError

from .cycle.cycle import Cycle
from .cycle.holds import Holds
from .cycle.settlement import Settlement
from .queue_selection import abbreviate_names
from .queue_state import QueueState
from .schedules.schedule_publisher import SchedulePublishers
from .session.outbox_forwarder import DrainOutboxes
from .state.in_flight import InFlightEvents

log = logging.getLogger("postroom")

PATIENCE: Final = 60.0
"""Seconds without progress after which the consumer gives up, and between the log lines that say why it goes on."""
CHECK_INTERVAL: Final = 0.25  # seconds; a delivery that was on its way during one check has arrived by the next
COPY_CHECK_INTERVAL: Final = 1.0  # seconds
RETURN_MARGIN: Final = 1.5  # seconds by which a postponed event may be late; RabbitMQ rounds delays up

FindUnserved = Callable[[], Awaitable[list[str]]]
"""Returns the other queues that have ready events and no consumer. Raises PostroomError and TimeoutError."""


class DrainPending(Struct, frozen=True):
    """The result of a check which has found that the consumer cannot exit yet.

    Attributes:
        reason: What the consumer waits for, as the log shows it.
        is_own_work: Whether the consumer waits for its own work, which may take any time. It waits for anything else
            only while there is progress.
        event_count: The number of remaining events, if it is known. A falling number counts as progress.
    """

    reason: str
    is_own_work: bool = False
    event_count: float = math.inf


class DrainFinished(Struct, frozen=True):
    """The consumer can do no more. The ``problems`` say why its queues may not be empty."""

    problems: list[str]


async def connect_with_timeout(connecting: Awaitable[None], broker: Broker, environment: str | None) -> None:
    """Awaits the first connection to the broker, and raises BrokerError if it takes over ``PATIENCE`` seconds, or
    if the broker's database is a copy."""
    task = asyncio.ensure_future(connecting)
    try:
        async with asyncio.timeout(PATIENCE):
            while (await asyncio.wait([task], timeout=COPY_CHECK_INTERVAL))[1]:
                await asyncio.wrap_future(in_background(partial(_refuse_copy, broker, environment)))
            task.result()
    except TimeoutError:
        raise BrokerError(
            f"the queues may not be empty, because {broker.url} has been unreachable for {PATIENCE:g} s"
        ) from None
    finally:
        task.cancel()


def _refuse_copy(broker: Broker, environment: str | None) -> None:
    if broker.store is None:
        return
    reason = ""
    with suppress(BrokerError), broker.executing() as execute:  # The session reports an outage.
        reason = broker.store.describe_copy(execute, environment)
    if reason:
        raise HeldBack(reason)


async def _describe_end(find_unserved: FindUnserved) -> str:
    try:
        names = await find_unserved()
    except PostroomError, TimeoutError:
        return "this worker's queues are done, but it could not check the others"
    if names:
        return f"this worker's queues are done, but jobs still wait in {abbreviate_names(names)}"
    return "nothing is ready or running"


async def report_slow_import(app: str) -> None:
    """Logs periodically that the application has not been imported yet. Runs until cancelled."""
    while True:
        await asyncio.sleep(PATIENCE)
        log.info("not finished yet: %s is being imported", app)


class DrainMonitor(Struct, frozen=True, kw_only=True):
    """Waits until a consumer has emptied its queues.

    It checks the places of an event in the order in which the event passes them: the handler that publishes it, the
    outbox, the broker, and this consumer. It finishes when two checks in a row find nothing, and no event has
    arrived.
    """

    broker: Broker
    session: Session
    queues: Mapping[str, QueueState]
    in_flight: InFlightEvents
    cycle: Cycle
    settlement: Settlement
    holds: Holds
    schedules: SchedulePublishers
    is_connected: Callable[[], bool]

    async def wait(self, drain_outboxes: DrainOutboxes, find_unserved: FindUnserved) -> str:
        """Waits until nothing is ready or running, and returns an empty string. Returns the reason instead if the
        queues cannot be emptied, or if nothing has moved for ``PATIENCE`` seconds."""
        progressed_at = logged_at = time.monotonic()
        previous_state: DrainFinished | DrainPending | None = None
        previous_turns = self.cycle.turns
        previous_count = math.inf
        while True:
            state = await self._check(drain_outboxes)
            now = time.monotonic()
            has_arrivals = self.cycle.turns != previous_turns
            previous_turns = self.cycle.turns
            if isinstance(state, DrainFinished):
                if state == previous_state and not has_arrivals:
                    if state.problems:
                        return f"the queues may not be empty: {'; '.join(state.problems)}"
                    log.info("%s", await _describe_end(find_unserved))
                    return ""
            else:
                is_shrinking = state.event_count < previous_count < math.inf
                if has_arrivals or state.is_own_work or is_shrinking:
                    progressed_at = now
                elif now - progressed_at >= PATIENCE:
                    return f"the queues may not be empty, and nothing has moved for {PATIENCE:g} s: {state.reason}"
                if now - logged_at >= PATIENCE:
                    log.info("not finished yet: %s", state.reason)
                    logged_at = now
                previous_count = state.event_count
            previous_state = state
            await asyncio.sleep(CHECK_INTERVAL)

    async def _check(self, drain_outboxes: DrainOutboxes) -> DrainFinished | DrainPending:
        # Later ticks are left to the next run. Otherwise a handler that is slower than its schedule would never end.
        late_schedules = self.schedules.catching_up()
        if not late_schedules:
            await self.schedules.stop()
        local_work = self._check_consumer()
        if local_work is not None:
            return local_work
        if late_schedules:
            return DrainPending(
                f"the schedules of {abbreviate_names(late_schedules)} have not enqueued the jobs that are due"
            )
        names = list(self.queues)
        awaited_service = "the outbox"
        try:
            async with asyncio.timeout(PATIENCE):
                if any(queue.subscription.executors for queue in self.queues.values()):
                    problem = await drain_outboxes(names)
                    if problem:
                        return DrainPending(f"the outbox cannot be emptied: {problem}")
                awaited_service = self.broker.url
                broker_state = await self._check_broker(names)
        except TimeoutError:
            return DrainPending(f"{awaited_service} does not answer")
        except BrokerError as error:
            return DrainPending(f"the ready jobs cannot be counted: {error}")
        return self._check_consumer() or broker_state

    def _check_consumer(self) -> DrainPending | None:
        """Returns the work that this consumer has yet to do, or None. An ordered event that awaits its retry does not
        count, and nor do the events behind it."""
        queues = self.queues.values()
        running_names = {event.delivery.queue for event in self.in_flight.running()}
        if running_names:
            return DrainPending(f"jobs of {abbreviate_names(sorted(running_names))} are running", is_own_work=True)
        if not self.is_connected():
            return DrainPending(f"{self.broker.url} is unreachable")
        starting_names = [
            queue.name for queue in queues if not queue.subscription.executors and not queue.start_error
        ]
        if starting_names:
            return DrainPending(f"the handlers of {abbreviate_names(starting_names)} are starting", is_own_work=True)
        waiting_queues = [queue for queue in queues if queue.waiting or queue.suspects.are_pending]
        if waiting_queues:
            names = abbreviate_names([queue.name for queue in waiting_queues])
            can_start = not all(queue.start_error for queue in waiting_queues)
            return DrainPending(f"jobs of {names} wait for a limit, a batch or an executor", is_own_work=can_start)
        undecided_names = [queue.name for queue in queues if queue.recovery.undecided]
        if undecided_names:
            return DrainPending(
                f"jobs of {abbreviate_names(undecided_names)} may still run in another worker", is_own_work=True
            )
        if time.monotonic() < self.settlement.postponed_until + RETURN_MARGIN:
            can_start = not any(queue.start_error and queue.subscription.executors for queue in queues)
            return DrainPending(
                "jobs are postponed for a limit, or until they can run in isolation", is_own_work=can_start
            )
        if self.session.has_undelivered:
            return DrainPending("jobs are being moved within the broker")
        if tasks := self.settlement.tasks.running:
            return DrainPending("retries or dead letters are being stored", event_count=len(tasks))
        return None

    async def _check_broker(self, names: list[str]) -> DrainFinished | DrainPending:
        """Returns ``DrainPending`` if these queues have ready events that could run here. Otherwise returns
        ``DrainFinished``, with a problem for each queue that cannot start, or is paused with ready events. Raises
        BrokerError."""
        queues = self.queues
        problems = [
            f"the handler of {name} cannot start" for name in names if not queues[name].subscription.executors
        ]
        names = [name for name in names if queues[name].subscription.executors]
        # A daemon thread, so that a broker which hangs cannot keep the process alive.
        figures_by_queue = await asyncio.wrap_future(in_background(partial(self.broker.all_figures, names)))
        ready_counts = {}
        for name, figures in figures_by_queue.items():
            if isinstance(figures, BrokerError):
                raise figures
            if not figures.ready:
                continue
            if figures.paused:
                are_all_paused = await asyncio.wrap_future(in_background(partial(self.broker.is_paused, ALL_QUEUES)))
                command = "postroom resume --all" if are_all_paused else shell_command(t"postroom resume {name}")
                problems.append(f"{name} is paused and has ready jobs; to resume: {command}")
                continue
            if figures.held_for or self.holds.seconds_left(queues[name]):
                return DrainPending(f"jobs of {name} wait until the hold of a Retry has ended", is_own_work=True)
            backlog = self.session.key_backlog(name)
            if backlog is not None:
                if backlog.paused:
                    command = shell_command(t"postroom limits {name}")
                    problems.append(f"{name} has ready jobs of paused keys; to list the keys: {command}")
                blocked_count = backlog.behind_retries + backlog.paused
                if figures.ready <= blocked_count:
                    continue
                if backlog.has_timer and backlog.waiting > backlog.retrying + blocked_count:
                    return DrainPending(f"jobs of {name} wait for a limit or a debounce", is_own_work=True)
                ready_counts[name] = figures.ready
            elif not await self._are_behind_retries(queues[name], figures):
                ready_counts[name] = figures.ready
        if not ready_counts:
            return DrainFinished(problems)
        return DrainPending(
            f"{abbreviate_names(list(ready_counts))} has ready jobs that the broker does not deliver here; "
            "another worker may hold their keys or their limit, or a job of their key may wait for its retry",
            event_count=sum(ready_counts.values()),
        )

    async def _are_behind_retries(self, queue: QueueState, figures: Figures) -> bool:
        """Returns whether it is certain that all events which the broker counts as ready wait for the retry of an
        earlier event of their key: this is the only consumer, it has room, and the broker has nothing to give it."""
        if figures.consumers > 1 or not self.broker.counts_exactly:
            return False
        if not queue.gate.awaits_retries_below(queue.subscription.prefetch):
            return False
        return not await self.session.owed(queue.name)
