"""For the soak ``schedules``: an event every 0.1 s, which writes down its time."""

from postroom import Tick, assign_queue
from testbed.apps.record import record


@assign_queue("slots", every=0.1, missed="all")
def slot(tick: Tick) -> None:
    record(f"{round(10 * tick.due.timestamp())}")
