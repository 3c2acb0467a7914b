"""An event every 0.1 s, published by three consumers: first undisturbed, and then while they are killed at random and
started again.

Held if an event came for every time, none twice without a kill, and after kills few of them twice.
"""

import random
import time
from collections import Counter

from testbed.result import Result, progress
from testbed.scene import Scene, executors_of, kill, scene, until
from testbed.waiting import PATIENCE

CONSUMERS = 3


def run(broker: str = "sqlite", short: bool = False) -> Result:
    """1,000 times, and a kill every 3 s. In the short form 50 times and 2 kills."""
    result = Result(f"schedules-{broker}")
    undisturbed, kills = (20, 2) if short else (300, 24)
    with scene(broker) as here:
        consumers = [here.consumer("soaks.apps.scheduled") for _ in range(CONSUMERS)]
        if not until(lambda: len(here.effects()) >= undisturbed, PATIENCE + undisturbed):
            raise RuntimeError(here.log()[-4000:])
        result.at_most("twice_without_a_kill", _repeated(here), 0)
        for number in range(kills):
            time.sleep(random.uniform(1, 5) if not short else 1)  # the rate of the kills
            victim = consumers.pop(random.randrange(CONSUMERS))
            executors = executors_of(victim.pid)
            for pid in (victim.pid, *executors):
                kill(pid)
            victim.wait()
            consumers.append(here.consumer("soaks.apps.scheduled"))
            progress(f"kill {number + 1} of {kills}, {len(here.effects())} events, {_repeated(here)} twice")
        killed = max(map(int, here.effects()))
        until(
            lambda: max(map(int, here.effects())) > killed + 200, PATIENCE
        )  # until claims of the dead are taken over
        statuses = here.stop(consumers)
        times = set(map(int, here.effects()))
        missing = set(range(min(times), max(times))) - times
        if missing:
            progress(f"missing: {sorted(missing)[:20]}\n{here.log()[-4000:]}")
        result.note(times=len(times), kills=kills, twice=_repeated(here))
        result.at_most("missing", len(missing), 0)
        result.at_most("bad_exits", sum(status != 0 for status in statuses), 0)
    return result


def _repeated(here: Scene) -> int:
    return sum(count > 1 for count in Counter(here.effects()).values())
