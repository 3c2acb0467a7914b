"""Describes the event that runs in a slot. ``mean`` is always the mean run time in the event's queue."""

from typing import Final

from postroom.base.policy.checks import long_running_threshold
from postroom.base.policy.report import RunningEventReport
from postroom.base.wire.headers import name_of
from postroom.base.wire.tenants import tenant_of

from .executor_process import ExecutorProcess
from .workload import BusySlot

STACK_AFTER: Final = 60.0  # seconds of run time after which an event's stack is reported at the latest


def report_slot(executor: ExecutorProcess, slot: BusySlot, mean: float | None) -> RunningEventReport:
    """Returns what the consumer knows about the event, without asking the executor."""
    message = slot.event.delivery.message
    return RunningEventReport(
        event=message.id,
        seconds=slot.seconds,
        limit=slot.limit,
        executor=executor.pid,
        stack=executor.stacks.latest.get(slot.event, "") if runs_long(slot, mean) else "",
        progress=slot.event.progress,
        name=name_of(message.headers),
        tenant=str(tenant_of(message.headers)),
    )


def runs_long(slot: BusySlot, mean: float | None) -> bool:
    """Returns whether the event has run for so long that its stack is reported."""
    return slot.seconds > min(STACK_AFTER, long_running_threshold(slot.limit, mean))
