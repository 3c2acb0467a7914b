"""Measures how long jobs wait under mixed traffic, beside Dramatiq with its defaults and tuned, on one RabbitMQ.

Six kinds of ordinary jobs arrive at random for a minute, far below the machine's capacity. At half time, 300
invitations arrive at once. Every system gets the same calls, and a row runs only the systems that its goals need.

- ``plain``: ``postroom worker`` has no options.
- ``small``: it has ``--memory 512MB``. That leaves no room for jobs of unknown size, so its goal counts the waits
  from when each ordinary kind has ended once.
- ``large``: the application takes 3 s and 200 MB to import, and cannot be forked.
- ``seeds`` runs only when it is named. The longest wait is that of the slowest kind, and depends much on the seed. So
  this row enqueues that kind alone, for many seeds at once with a worker each, on this source and the last release.

A wait lasts from the call that enqueues an ordinary job to the job's start. The burst lasts from the enqueue of the
first invitation to the end of the last. Memory is the largest PSS of all of a system's processes.
"""

import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from benchmarks.apps.everyday.traffic import INVITE, ORDINARY, SLOWEST, plan
from testbed import processes
from testbed.rabbit import RabbitNode
from testbed.releases import RELEASES
from testbed.result import Result, progress
from testbed.scene import PRODUCT, ROOT, Scene, scene
from testbed.waiting import TIMEOUT, eventually

from .bench import CORES, PYTHON, Figures, python_version, rounded, source_of

APP = "benchmarks.apps.everyday"
TUNED_THREADS = 256

WORKER = f"postroom worker --app {APP}.jobs"
DRAMATIQ = f"dramatiq {APP}.jobs"
TUNED_DRAMATIQ = f"{DRAMATIQ} --processes {CORES} --threads {TUNED_THREADS // CORES}"
ROWS = {
    "plain": {"dramatiq": DRAMATIQ, "postroom": WORKER, "dramatiq tuned": TUNED_DRAMATIQ},
    "small": {"postroom": f"{WORKER} --memory 512MB"},
    "large": {"postroom": WORKER, "dramatiq tuned": TUNED_DRAMATIQ},
    "seeds": {},
}
SEEDS = range(1, 16)

SECONDS, INVITATIONS = 60.0, 300
SHORT_SECONDS, SHORT_INVITATIONS = 2.0, 10
SAMPLE_INTERVAL = 1.0

MEDIAN_WAIT_MS = 20
P95_TO_DEFAULT = 0.1
"""The README says that most jobs start within milliseconds, and shows far longer waits with Dramatiq's defaults."""

P95_TO_TUNED = 1.5
BURST_TO_DEFAULT = 1 / 3
LONGEST_WAIT_MS = 5000
MEMORY_TO_TUNED = 1.6


def run(short: bool = False, row: str | None = None) -> Result:
    """The short form only shows that ``postroom worker`` runs two seconds of the traffic."""
    result = Result("everyday")
    result.note(python=python_version(PYTHON))
    if row == "seeds":
        _compare_seeds(result)
        return result
    with RabbitNode() as node:
        for name, contenders in ROWS.items():
            if row not in (None, name) or not contenders:
                continue
            if short:
                figures = _measure(node, name, "postroom", seconds=SHORT_SECONDS, invitations=SHORT_INVITATIONS)
                result.at_least(f"{name}_ordinary_jobs", figures["ordinary_jobs"], 1)
            else:
                _compare(result, node, name)
    return result


def _compare(result: Result, node: RabbitNode, row: str) -> None:
    measured = {name: _measure(node, row, name, seconds=SECONDS, invitations=INVITATIONS) for name in ROWS[row]}
    result.note(**{row: measured})

    def ratio_to(peer: str, figure: str) -> float:
        return measured["postroom"][figure] / measured[peer][figure]

    if row == "plain":
        result.at_most("plain_p50_ms", measured["postroom"]["p50_ms"], MEDIAN_WAIT_MS)
        result.at_most("plain_p95_to_default", ratio_to("dramatiq", "p95_ms"), P95_TO_DEFAULT)
        result.aim_at_most("plain_p95_to_tuned", ratio_to("dramatiq tuned", "p95_ms"), P95_TO_TUNED)
        result.aim_at_most("plain_burst_to_default", ratio_to("dramatiq", "burst_seconds"), BURST_TO_DEFAULT)
    elif row == "small":
        result.aim_at_most("small_longest_warm_wait_ms", measured["postroom"]["longest_warm_ms"], LONGEST_WAIT_MS)
    else:
        result.aim_at_most("large_memory_to_tuned", ratio_to("dramatiq tuned", "mb"), MEMORY_TO_TUNED)


def _compare_seeds(result: Result) -> None:
    with source_of(RELEASES[-1]) as released_source:
        waits = {"this": _longest_waits(PRODUCT), "release": _longest_waits(released_source)}
    medians = {side: median(milliseconds) for side, milliseconds in waits.items()}
    result.note(longest_ms=waits, median_ms=medians)
    result.aim_at_most("longest_to_release", medians["this"] / medians["release"], 1.0)


def _longest_waits(source: Path) -> list[int]:
    """Returns the most milliseconds that a call of the slowest kind has waited, for each seed, on SQLite."""
    variables = {"SYSTEM": "postroom", "LARGE": "", "PYTHONPATH": f"{source}:{ROOT}"}
    with ExitStack() as stack:
        scenes = {seed: stack.enter_context(scene("sqlite")) for seed in SEEDS}
        for seed, here in scenes.items():
            here.start_program(PYTHON, "-m", *WORKER.split(), **variables)
            here.start_program(PYTHON, "-m", APP, str(SECONDS), "0", str(seed), SLOWEST, **variables)
        call_count = sum(call.job == SLOWEST for seed in SEEDS for call in plan(SECONDS, 0, seed))
        eventually(
            lambda: sum(len(_waits(here, SLOWEST)) for here in scenes.values()) == call_count,
            "not every call has started",
            timeout=SECONDS + TIMEOUT,
        )
        return [round(_waits(here, SLOWEST)[-1]) for here in scenes.values()]


def _measure(node: RabbitNode, row: str, contender: str, *, seconds: float, invitations: int) -> Figures:
    """Runs a contender until every ordinary job has started, and every invitation has ended."""
    system, *arguments = ROWS[row][contender].split()
    ordinary_jobs = len(plan(seconds, invitations)) - invitations
    with scene(node) as here:
        large = "1" if row == "large" else ""
        worker = here.start_program(PYTHON, "-m", system, *arguments, SYSTEM=system, LARGE=large)
        traffic = here.start_program(PYTHON, "-m", APP, str(seconds), str(invitations), SYSTEM=system, LARGE="")
        deadline = time.monotonic() + seconds + 2 * TIMEOUT
        memory, process_count = 0.0, 0
        while len(_waits(here, *ORDINARY)) < ordinary_jobs or len(_times(here, f"ends-{INVITE}")) < invitations:
            if worker.poll() is not None or traffic.poll() or time.monotonic() > deadline:
                raise RuntimeError(f"{contender} has not run all jobs of the row {row}:\n{here.log()[-3000:]}")
            time.sleep(SAMPLE_INTERVAL)
            memory = max(memory, processes.pss_of_tree(worker.pid))
            process_count = max(process_count, len(processes.tree(worker.pid)))
        figures = rounded({**_timings(here), "mb": memory, "processes": process_count})
    progress(f"{row}: {contender} {figures}")
    return figures


def _timings(here: Scene) -> Figures:
    waits = _waits(here, *ORDINARY)
    burst = _times(here, f"ends-{INVITE}")
    return {
        "ordinary_jobs": len(waits),
        "p50_ms": waits[len(waits) // 2],
        "p95_ms": waits[len(waits) * 95 // 100],
        "longest_ms": waits[-1],
        "longest_warm_ms": _longest_warm_wait(here),
        **{f"longest_{job}_ms": max(_waits(here, job), default=0) for job in ORDINARY},
        "burst_seconds": max(burst.values()) - min(burst.keys()),
    }


def _longest_warm_wait(here: Scene) -> float:
    """Returns the most milliseconds that a call has waited since each ordinary kind has ended once. If one has not
    ended, the waits count in full."""
    ends = [_times(here, f"ends-{job}").values() for job in ORDINARY]
    warm_at = 0.0
    if all(ends):
        warm_at = max(min(times) for times in ends)
    waits = []
    for job in ORDINARY:
        waits += [started - max(enqueued, warm_at) for enqueued, started in _times(here, f"starts-{job}").items()]
    return 1000 * max(waits)


def _waits(here: Scene, *jobs: str) -> list[float]:
    """Returns the milliseconds that each call of these jobs has waited, in ascending order."""
    waits = []
    for job in jobs:
        waits += [1000 * (started - enqueued) for enqueued, started in _times(here, f"starts-{job}").items()]
    return sorted(waits)


def _times(here: Scene, file: str) -> dict[float, float]:
    """Maps the time of each enqueue to the time that its job has recorded. A call that ran twice counts once."""
    return {float(enqueued): float(at) for enqueued, at in map(str.split, here.effects(file))}
