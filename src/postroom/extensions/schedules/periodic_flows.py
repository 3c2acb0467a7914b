"""Keeps the runs of a flow with ``every=`` from overlapping.

The consumer that publishes the ticks does not see a flow that waits without an event. So the next tick is delayed
here until that flow has ended. The consumer sees the delayed tick, and publishes no further one.
"""

import inspect
from datetime import UTC, datetime
from typing import Any, Final
lazy import asyncio

from postroom.base.policy.overlap import allows_overlap
from postroom.base.schedules.schedule_times import ScheduleTimes
from postroom.base.signals import Drop, Retry
from postroom.base.wire.tick_ids import due_of
from postroom.extend import Attempt, Extension, Handler, assignments, broker, current
from postroom.extensions.results.flow_rows import require_flow_rows

from .previous_runs import PreviousRun, PreviousRuns

MIN_POLL_INTERVAL: Final = 1.0
MAX_POLL_INTERVAL: Final = 60.0
POLL_SHARE: Final = 0.1
"""A tick is tried again after this share of the time for which it has waited."""


class PeriodicFlows(Extension):
    def wrap(self, queue: str, handler: Handler) -> Handler:
        assignment = assignments()[queue]
        schedule = assignment.schedule
        if schedule is None or schedule.missed == "all":
            return handler
        if allows_overlap(assignment.options.concurrency, assignment.options.processes, assignment.key_rules):
            return handler

        def run(attempt: Attempt) -> Any:
            _wait_for_previous(queue, schedule, attempt.messages[0].id)
            return handler(attempt)

        async def run_async(attempt: Attempt) -> Any:
            await asyncio.to_thread(_wait_for_previous, queue, schedule, attempt.messages[0].id)
            return await handler(attempt)

        return run_async if inspect.iscoroutinefunction(handler) else run


def _wait_for_previous(queue: str, schedule: ScheduleTimes, event_id: str) -> None:
    """Raises Retry if the event is a tick that must not start its flow yet, or Drop with ``missed="none"``."""
    due = due_of(queue, event_id)
    if due is None:
        return
    flows = require_flow_rows(broker(), queue)
    if flows.read_states([event_id]):  # The event continues its flow.
        return
    ticks = [flow_id for flow_id in flows.live_flows(f"{queue}@") if due_of(queue, flow_id) is not None]
    now = datetime.fromtimestamp(current().clock(), UTC)
    if not PreviousRuns(now).blocking(PreviousRun(queue, flow_id, due) for flow_id in ticks):
        return
    if schedule.missed == "none":
        raise Drop("the previous flow of its schedule has not ended")
    delay = min(max(MIN_POLL_INTERVAL, (now - due).total_seconds() * POLL_SHARE), MAX_POLL_INTERVAL)
    raise Retry("the previous flow of its schedule has not ended", after=delay)
