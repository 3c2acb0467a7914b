"""The CPU time of an application's own code in a job, to that in a process that is no worker."""

from functools import partial

from benchmarks.speed.features.trial import Row, Trial, warmed
from testbed.waiting import TIMEOUT


def compare(trial: Trial, name: str, goal: float) -> None:
    from benchmarks.apps.features import work as app

    def in_job() -> float:
        return app.time_work.result(app.time_work.enqueue(name), timeout=TIMEOUT)

    with trial.worker(app.__name__):
        trial.compare(warmed(in_job), warmed(partial(app.time_work, name)), goal=goal, most=7)


ROWS = {
    "deepcopy": Row(partial(compare, name="deepcopy", goal=1.15)),
    "template": Row(partial(compare, name="template", goal=1.2)),
}
