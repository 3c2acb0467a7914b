"""The time of a flow of 1,000 steps in a worker, to that of a flow of 100."""

import time
from functools import partial

from benchmarks.speed.features.trial import Row, Trial, cpu_timer, in_test
from testbed.result import progress
from testbed.scene import until

MAX_FLOW_SECONDS = 20.0
"""A flow that takes longer is abandoned. Its time is extrapolated as if the later steps were no slower, and its row
has the figure ``is_lower_bound``."""


def compare_lengths(trial: Trial, kind: str, sleep_seconds: float = 0.0) -> None:
    from benchmarks.apps.features import flows as app

    here = trial.here

    def duration(steps: int) -> float:
        for name in ("effects", "finished"):
            (here.folder / name).write_text("")
        began = time.monotonic()
        app.repeat.enqueue(kind, steps, sleep_seconds)
        if not until(lambda: bool(here.effects("finished")), MAX_FLOW_SECONDS):
            abandon()
        elif len(set(here.effects())) < steps:
            raise RuntimeError(f"a flow has finished after {len(set(here.effects()))} of its {steps} steps")
        return (float(here.effects("finished")[0]) - began) * steps / len(set(here.effects()))

    def abandon() -> None:
        progress(f"{trial.name}: abandoning a flow after {len(here.effects())} steps")
        trial.result.note(is_lower_bound=True)
        (here.folder / "abandon").touch()
        trial.await_jobs(lambda: len(here.effects("finished")), 1)
        (here.folder / "abandon").unlink()

    with trial.worker(app.__name__):
        duration(5)
        long_flow, short_flow = (partial(duration, trial.size(steps)) for steps in (1000, 100))
        trial.compare(long_flow, short_flow, goal=15, most=3, seconds=12)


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
    "flow-sleeps": Row(partial(compare_lengths, kind="function", sleep_seconds=0.003)),
    "drain-flow": Row(drain_flow),
}
