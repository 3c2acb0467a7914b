"""What it costs a consumer to count its events: the single-event worker of the bench ``rabbitmq`` drains a backlog
with metrics and without, in turns."""

from statistics import median

from benchmarks.apps.drain import singles
from benchmarks.speed.bench import Bench, Figures
from testbed.result import Result, progress
from testbed.scene import scene

ROUNDS = 9
DRAIN = 100_000


def run(short: bool = False) -> Result:
    """Medians of 9 rounds. In the short form one round of a tenth of the events, which says little."""
    result = Result("metrics")
    found: dict[str, list[Figures]] = {"postroom": [], "benchmarks.apps.unmetered": []}
    with scene("rabbitmq") as here:
        bench = Bench(here, 10 if short else 1)
        for number in range(1 if short else ROUNDS):
            for program in sorted(found, reverse=bool(number % 2)):
                found[program].append(bench.drain(singles, DRAIN, program, POSTROOM_HISTORY="off"))
            progress(f"round {number + 1}: {', '.join(f'{each[-1]}' for each in found.values())}")
        bench.close()
    counting, without = found.values()
    result.note(
        rate=round(median(each["rate"] for each in counting)),
        rate_without=round(median(each["rate"] for each in without)),
    )
    cpu = median(each["cpu"] for each in counting) / median(each["cpu"] for each in without)
    result.aim_at_most("cpu_to_without", cpu, 2.0 if short else 1.03)
    return result
