"""Changes limits and pauses at run time. Only one process does so at a time, so that the changes have an order."""

import time
from collections.abc import Iterator
from random import Random

from postroom.core.runtime.runtime import broker
from soaks.chaos.history import LimitSet, SetLimit, write
from soaks.chaos.workloads import Workload

from .queues import PLAN, QUEUES
from .workers import JOBS

VALUES = {"paused": (1, None), "limit": (1, 3, None), "total_limit": (1, 2, 5, None), "rate": (3, 10, None)}

_kept_until: dict[tuple[str, str | None, str], float] = {}


def change_a_limit(workload: Workload, chance: Random) -> None:
    """Changes a setting of a queue. Many values stay for long enough to be judged."""
    setting = chance.choice(workload.changed_settings)
    key = None if setting == "total_limit" else str(chance.randrange(workload.keys))
    if time.monotonic() < _kept_until.get((workload.queue, key, setting), 0.0):
        return
    _kept_until[workload.queue, key, setting] = time.monotonic() + chance.choice((0.0, PLAN.margin + 4))
    _set(workload, key, setting, chance.choice(VALUES[setting]))


def resume_keys() -> None:
    for workload in PLAN.workloads:
        for key in range(workload.keys) if workload.changing else ():
            _set(workload, str(key), "paused", None)


def stored_controls() -> Iterator[tuple[str, str | None, str, int]]:
    for workload in PLAN.workloads:
        for control in broker().controls.of_queue(workload.queue, 1000) if workload.changing else ():
            value = round(1 / control.value if control.setting == "rate" else control.value)
            yield workload.queue, control.key or None, control.setting.value, value


def _set(workload: Workload, key: str | None, setting: str, value: int | None) -> None:
    target = JOBS[workload.queue][0] if workload.is_job else QUEUES[workload.queue]
    arguments = {setting: {"paused": bool(value), "rate": value and f"{value}/s"}.get(setting, value)}
    if key is not None:
        arguments["key"] = key
    write(SetLimit(time.monotonic(), workload.queue, key, setting, value))
    target.set_limits(**arguments)
    write(LimitSet(time.monotonic(), workload.queue, key, setting))
