"""``process_queue --until-empty``: decides when a consumer has nothing left to do, or cannot finish."""

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Final

from msgspec import Struct

from postroom.base.system.threads import in_background
from postroom.brokers.base import Broker
from postroom.brokers.interface.inspection import Figures
from postroom.brokers.session import Session
from postroom.errors import BrokerError

from .cycle.cycle import Cycle
from .cycle.holds import Holds
from .cycle.settlement import Settlement
from .queue_selection import abbreviate_names
from .queue_state import QueueState
from .schedules.schedule_publisher import SchedulePublishers
from .state.in_flight import InFlightEvents

log = logging.getLogger("postroom")

PATIENCE: Final = 60.0
"""Seconds without progress after which the consumer gives up, and between the log lines that say why it goes on."""
CHECK_INTERVAL: Final = 0.25  # seconds; a delivery that was on its way during one check has arrived by the next
RETURN_MARGIN: Final = 1.5  # seconds by which a postponed event may be late; RabbitMQ rounds delays up

DrainOutboxes = Callable[[list[str]], Awaitable[str]]
"""Publishes the outboxes' rows for these queues. Returns why that has failed, or an empty string."""


class DrainPending(Struct, frozen=True):
    """Why the consumer cannot exit yet. It waits for its own ``work`` however long that takes, and for anything else
    only while there is progress, such as a falling number of ``ready`` events."""

    reason: str
    work: bool = False
    ready: float = math.inf


class DrainFinished(Struct, frozen=True):
    """The consumer can do no more. The ``problems`` say why its queues may not be empty."""

    problems: list[str]


async def connect_with_timeout(connecting: Awaitable[None], broker: Broker) -> None:
    """Awaits the first connection to the broker, and raises BrokerError if it takes over ``PATIENCE`` seconds."""
    try:
        async with asyncio.timeout(PATIENCE):
            await connecting
    except TimeoutError:
        raise BrokerError(
            f"the queues may not be empty, because {broker.url} has been unreachable for {PATIENCE:g} s"
        ) from None


async def report_slow_import(app: str) -> None:
    """Logs periodically that the application has not been imported yet. Runs until cancelled."""
    while True:
        await asyncio.sleep(PATIENCE)
        log.info("not finished yet: %s is being imported", app)


class DrainMonitor:
    """Checks the places of an event in the order in which it passes them: the handler that publishes it, the outbox,
    the broker, and this consumer. It finishes when two checks in a row find nothing, and no event has arrived."""

    def __init__(
        self,
        *,
        broker: Broker,
        session: Session,
        queues: Mapping[str, QueueState],
        in_flight: InFlightEvents,
        cycle: Cycle,
        settlement: Settlement,
        holds: Holds,
        schedules: SchedulePublishers,
        is_connected: Callable[[], bool],
    ) -> None:
        self._broker = broker
        self._session = session
        self._queues = queues
        self._in_flight = in_flight
        self._cycle = cycle
        self._settlement = settlement
        self._holds = holds
        self._schedules = schedules
        self._is_connected = is_connected

    async def wait(self, drain_outboxes: DrainOutboxes) -> str:
        """Waits until nothing is ready or running, and returns an empty string. Returns the reason instead if the
        queues cannot be emptied, or if nothing has moved for ``PATIENCE`` seconds."""
        progressed = reported = time.monotonic()
        before: DrainFinished | DrainPending | None = None
        turns, ready = self._cycle.turns, math.inf
        while True:
            state, now = await self._check(drain_outboxes), time.monotonic()
            arrived, turns = turns != self._cycle.turns, self._cycle.turns
            if isinstance(state, DrainFinished):
                if state == before and not arrived:
                    if state.problems:
                        return f"the queues may not be empty: {'; '.join(state.problems)}"
                    log.info("nothing is ready or running")
                    return ""
            else:
                if arrived or state.work or state.ready < ready < math.inf:
                    progressed = now
                elif now - progressed >= PATIENCE:
                    return f"the queues may not be empty, and nothing has moved for {PATIENCE:g} s: {state.reason}"
                if now - reported >= PATIENCE:
                    log.info("not finished yet: %s", state.reason)
                    reported = now
                ready = state.ready
            before = state
            await asyncio.sleep(CHECK_INTERVAL)

    async def _check(self, drain_outboxes: DrainOutboxes) -> DrainFinished | DrainPending:
        # Later ticks are left to the next run. Otherwise a handler that is slower than its schedule would never end.
        if not (late := self._schedules.catching_up()):
            await self._schedules.stop()
        if (unfinished := self._in_consumer()) is not None:
            return unfinished
        if late:
            return DrainPending(f"the schedules of {abbreviate_names(late)} have not enqueued the jobs that are due")
        names = list(self._queues)
        asking = "the outbox"
        try:
            async with asyncio.timeout(PATIENCE):
                can_run = any(queue.subscription.executors for queue in self._queues.values())
                if can_run and (problem := await drain_outboxes(names)):
                    return DrainPending(f"the outbox cannot be emptied: {problem}")
                asking = self._broker.url
                in_broker = await self._in_broker(names)
        except TimeoutError:
            return DrainPending(f"{asking} does not answer")
        except BrokerError as error:
            return DrainPending(f"the ready jobs cannot be counted: {error}")
        return self._in_consumer() or in_broker

    def _in_consumer(self) -> DrainPending | None:
        """Returns the work that this consumer has yet to do, or None. An ordered event that awaits its retry does not
        count, and nor do the events behind it."""
        queues = self._queues.values()
        if running := {event.delivery.queue for event in self._in_flight.running()}:
            return DrainPending(f"jobs of {abbreviate_names(sorted(running))} are running", work=True)
        if not self._is_connected():
            return DrainPending(f"{self._broker.url} is unreachable")
        if starting := [
            queue.name for queue in queues if not queue.subscription.executors and not queue.cannot_start
        ]:
            return DrainPending(f"the handlers of {abbreviate_names(starting)} are starting", work=True)
        if waiting := [
            queue for queue in queues if queue.waiting or queue.suspects.groups or queue.suspects.is_expected
        ]:
            names = abbreviate_names([queue.name for queue in waiting])
            can_start = not all(queue.cannot_start for queue in waiting)
            return DrainPending(f"jobs of {names} wait for a limit, a batch or an executor", work=can_start)
        if undecided := [queue.name for queue in queues if queue.recovery.undecided]:
            return DrainPending(f"jobs of {abbreviate_names(undecided)} may still run in another worker", work=True)
        if time.monotonic() < self._settlement.postponed_until + RETURN_MARGIN:
            can_start = not any(queue.cannot_start and queue.subscription.executors for queue in queues)
            return DrainPending("jobs are postponed for a limit, or until they can run in isolation", work=can_start)
        if self._session.has_undelivered:
            return DrainPending("jobs are being moved within the broker")
        if tasks := self._settlement.tasks.running:
            return DrainPending("retries or dead letters are being stored", ready=len(tasks))
        return None

    async def _in_broker(self, names: list[str]) -> DrainFinished | DrainPending:
        """Returns ``DrainPending`` if these queues have ready events that could run here. Otherwise returns
        ``DrainFinished``, with a problem for each queue that cannot start, or is paused with ready events. Raises
        BrokerError."""
        queues = self._queues
        problems = [
            f"the handler of {name} cannot start" for name in names if not queues[name].subscription.executors
        ]
        names = [name for name in names if queues[name].subscription.executors]
        # A daemon thread, so that a broker which hangs cannot keep the process alive.
        answers = await asyncio.wrap_future(in_background(partial(self._broker.all_figures, names)))
        ready = {}
        for name, figures in answers.items():
            if isinstance(figures, BrokerError):
                raise figures
            if figures.ready and figures.paused:
                problems.append(f"{name} is paused and has ready jobs; to resume: postroom resume {name}")
            elif figures.ready and (figures.held_for or self._holds.seconds_left(queues[name])):
                return DrainPending(f"jobs of {name} wait until the hold of a Retry has ended", work=True)
            elif figures.ready and (backlog := self._session.key_backlog(name)) is not None:
                if backlog.paused:
                    problems.append(f"{name} has ready jobs of paused keys; to list the keys: postroom limits {name}")
                blocked = backlog.behind_retries + backlog.paused
                if figures.ready <= blocked:
                    continue
                if backlog.has_timer and backlog.waiting > backlog.retrying + blocked:
                    return DrainPending(f"jobs of {name} wait for a limit or a debounce", work=True)
                ready[name] = figures.ready
            elif figures.ready and not await self._are_behind_retries(queues[name], figures):
                ready[name] = figures.ready
        if not ready:
            return DrainFinished(problems)
        return DrainPending(
            f"{abbreviate_names(list(ready))} has ready jobs that the broker does not deliver here; "
            "another worker may"
            " hold their keys or their limit, or a job of their key may wait for its retry",
            ready=sum(ready.values()),
        )

    async def _are_behind_retries(self, queue: QueueState, figures: Figures) -> bool:
        """Returns whether it is certain that all events which the broker counts as ready wait for the retry of an
        earlier event of their key: this is the only consumer, it has room, and the broker has nothing to give it."""
        if figures.consumers > 1 or not self._broker.counts_exactly:
            return False
        if not queue.gate.awaits_retries_below(queue.subscription.prefetch):
            return False
        return not await self._session.owed(queue.name)
