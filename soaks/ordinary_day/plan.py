"""The plan of a day, which depends only on its seed."""

import math
from random import Random

from msgspec import Struct

PERIOD = 20.0
"""The seconds between two times of the schedules."""


class Call(Struct):
    """A job that is enqueued ``at`` so many seconds into the day, and takes so many ``seconds``."""

    at: float
    queue: str
    seconds: float
    tenant: int = 0


class Command(Struct):
    """How a consumer is started. A size of 0 means that no flag gives one."""

    processes: int = 0
    threads: int = 0

    @property
    def words(self) -> list[str]:
        size = ["--processes", str(self.processes), "--threads", str(self.threads)] if self.threads else []
        return ["worker", *size]


class Plan(Struct):
    """``deploys`` are the times at which the consumers are replaced, one after the other."""

    seconds: float
    commands: list[Command]
    calls: list[Call]
    deploys: list[float]


COMMANDS = (Command(), Command(), Command(), Command(processes=1, threads=3), Command(processes=2, threads=2))


def draw(seed: int, short: bool) -> Plan:
    chance = Random(f"{seed} ordinary day")
    day, longest = (120.0, 60.0) if short else (600.0, 1200.0)
    durations = {
        "count": (0.01, 0.05),
        "mail": (0.3, 5.0),
        "fetch": (0.3, 5.0),
        "render": (0.02, 0.5),
        "flaky": (0.1, 2.0),
        "serial": (0.01, 1.0),
    }

    def between(least: float, most: float) -> float:
        return math.exp(chance.uniform(math.log(least), math.log(most)))

    calls = []
    for queue, (least, most) in durations.items():
        times = [chance.uniform(0, day) for _ in range(int(day / 15))]
        for _ in range(chance.choice((0, 1, 1, 2))):
            times += [chance.uniform(0, day)] * chance.choice((10, 30, 60))
        calls += [Call(at, queue, between(least, most)) for at in times]
    calls += [Call(chance.uniform(0, day), "report", between(20, longest)) for _ in range(chance.randint(1, 5))]
    calls += [Call(chance.uniform(0, day), "hang", math.inf) for _ in range(chance.randint(0, 3))]
    calls += _exports(Random(f"{seed} exports"), day)
    calls += _conversions(Random(f"{seed} conversions"), day)
    return Plan(
        seconds=day,
        commands=[chance.choice(COMMANDS) for _ in range(chance.choice((1, 2, 2, 3)))],
        calls=sorted(calls, key=lambda call: call.at),
        deploys=sorted(chance.uniform(0, day) for _ in range(chance.choice((0, 1, 2)))),
    )


def _exports(chance: Random, day: float) -> list[Call]:
    """Draws the import of tenant 0, and single jobs of others."""
    burst = chance.uniform(0, day)
    calls = [Call(burst, "export", chance.uniform(0.3, 2.0)) for _ in range(60)]
    return calls + [Call(chance.uniform(0, day), "export", 1.0, tenant) for tenant in range(1, 9)]


def _conversions(chance: Random, day: float) -> list[Call]:
    """Draws quick jobs, after which consumers prefetch many, and then a burst of slow ones in the same queue."""
    start = chance.uniform(0, day / 2)
    calls = [Call(start + number / 50, "convert", 0.005) for number in range(100)]
    seconds = chance.uniform(3, 8)
    return calls + [Call(start + 3, "convert", seconds) for _ in range(chance.choice((30, 60)))]
