"""The row ``scatter`` of the soak ``neighbours``: one worker without options, and two jobs with log-normal durations.

Nothing limits the first job, so the worker must run many at a time. The second calls a partner that handles only a
few calls at a time, and the worker must notice that despite the scatter.
"""

import time
from contextlib import closing

from soaks.apps.neighbours.partners import SCATTERED_CAPACITY, serving_partners
from testbed.rabbit import kill_group
from testbed.result import Result
from testbed.scene import Scene
from testbed.waiting import STARTUP_TIMEOUT, eventually

APP = "soaks.apps.neighbours.scattered"
JOBS_A_SECOND = 100
"""More than the worker can finish of either job."""
FEWEST_WAITS = 48
MOST_CALLS = 3 * SCATTERED_CAPACITY


def play(result: Result, here: Scene, seconds: float, *, short: bool) -> None:
    """Judges how many jobs run at a time in the second half. The short form may share its machine, so it does not."""
    with serving_partners() as partners:
        environment = {"PARTNERS_PORT": str(partners.server_port)}
        backlog = here.start("-m", APP, str(round(JOBS_A_SECOND * seconds)), log="backlog", **environment)
        assert backlog.wait(STARTUP_TIMEOUT) == 0, here.log()
        worker = here.start("-m", "postroom", "worker", "--app", APP, log="worker", **environment)
        eventually(lambda: here.effects("wait") and here.effects("call"), here.log, STARTUP_TIMEOUT)
        time.sleep(seconds)
        ended = time.monotonic()
        result.at_most("scatter_processes_that_exited", int(worker.poll() is not None), 0)
        with closing(here.broker()) as broker:
            result.at_most("scatter_dead", broker.figures("wait").dead + broker.figures("call").dead, 0)
        kill_group(worker)
    if not short:
        result.at_least("scatter_waits_at_a_time", _mean_concurrency(here, "wait", ended, seconds / 2), FEWEST_WAITS)
        result.at_most("scatter_calls_at_a_time", _mean_concurrency(here, "call", ended, seconds / 2), MOST_CALLS)


def _mean_concurrency(here: Scene, job: str, until: float, seconds: float) -> float:
    """Returns the run time of the jobs that have ended in the last ``seconds``, for each of these seconds."""
    runs = [tuple(map(float, line.split())) for line in here.effects(job)]
    return round(sum(end - began for began, end in runs if until - seconds < end <= until) / seconds, 1)
