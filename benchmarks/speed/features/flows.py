"""The time of a flow of 1,000 steps in a worker, to that of a flow of 100.

If the steps sleep, the worker's CPU time is compared instead, because the sleeps would hide any cost in the duration.
"""

import time
from functools import partial

from benchmarks.speed.features.trial import Row, Trial, cpu_timer, in_test
from testbed.result import progress
from testbed.scene import until

SLEEP_SECONDS = 0.06
"""A flow does not wait for a sleep of up to 0.05 s."""
MAX_FLOW_SECONDS = 30.0
"""A flow that takes longer, besides its sleeps, is abandoned. Its time is extrapolated as if the later steps were no
slower. The ratio is then only a lower bound, so it cannot meet the goal."""


def compare_lengths(trial: Trial, kind: str, sleep_seconds: float = 0.0) -> None:
    from benchmarks.apps.features import flows as app

    here = trial.here
    abandoned = 0

    def time_flow(steps: int) -> float:
        for name in ("effects", "finished"):
            (here.folder / name).write_text("")
        began, cpu_before = time.monotonic(), worker_cpu()
        app.repeat.enqueue(kind, steps, sleep_seconds)
        if not until(lambda: bool(here.effects("finished")), MAX_FLOW_SECONDS + steps * sleep_seconds):
            abandon()
        elif len(set(here.effects())) < steps:
            raise RuntimeError(f"a flow has finished after {len(set(here.effects()))} of its {steps} steps")
        seconds = worker_cpu() - cpu_before if sleep_seconds else float(here.effects("finished")[0]) - began
        return seconds * steps / len(set(here.effects()))

    def abandon() -> None:
        nonlocal abandoned
        abandoned += 1
        progress(f"{trial.name}: abandoning a flow after {len(here.effects())} steps")
        (here.folder / "abandon").touch()
        trial.await_jobs(lambda: len(here.effects("finished")), 1)
        (here.folder / "abandon").unlink()

    with trial.worker(app.__name__) as worker_cpu:
        time_flow(5)
        long_flow, short_flow = (partial(time_flow, trial.size(steps)) for steps in (1000, 100))
        trial.compare(long_flow, short_flow, goal=None, most=3, seconds=12)
    if abandoned:
        trial.result.aim_at_most("abandoned_flows", abandoned, 0)
    else:
        trial.result.aim_at_most("ratio", trial.result.figures["ratio"], 15)


def drain_flow(trial: Trial) -> None:
    """In a test, a flow that calls a job 200 times, to one that has 200 steps and sleeps."""
    from benchmarks.apps.features.flows import repeat

    def drain(kind: str, steps: int, sleep_seconds: float) -> float:
        (trial.here.folder / "effects").write_text("")
        seconds = in_test(
            lambda test: cpu_timer(lambda: (repeat.enqueue(kind, steps, sleep_seconds), test.drain()))()
        )
        trial.await_jobs(lambda: len(set(trial.here.effects())), steps)
        return seconds

    drain("job", 2, 0)
    steps = trial.size(200)
    trial.compare(partial(drain, "job", steps, 0), partial(drain, "function", steps, 3600), goal=3, most=3)


ROWS = {
    "flow-functions": Row(partial(compare_lengths, kind="function")),
    "flow-jobs": Row(partial(compare_lengths, kind="job")),
    "flow-children": Row(partial(compare_lengths, kind="child")),
    "flow-sleeps": Row(partial(compare_lengths, kind="function", sleep_seconds=SLEEP_SECONDS), deadline=150),
    "drain-flow": Row(drain_flow),
}
