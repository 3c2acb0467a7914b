"""What keeps a change safe: former names, tenants' ids, masked logs, tuples, and the checks of a flow's steps."""

import base64
import os
from functools import partial
from typing import Any

from benchmarks.speed.features.backlogs import compare_with_plain
from benchmarks.speed.features.trial import Row, Timer, Trial, cpu_timer, in_test, warmed
from postroom import notify_flow, set_tenant
from postroom.testing import PostroomMixin

APP = "benchmarks.apps.features.changes"
BACKLOG = 2000
CALLS = 100

OLD_RELEASE = """
import sys
from postroom import job

@job
def old_name(number: int) -> None: ...

old_name.enqueue_many([(number,) for number in range(int(sys.argv[1]))])
"""


def formerly(trial: Trial) -> None:
    """The worker's CPU time for a call under a job's former name, to that for a plain job."""
    from benchmarks.apps.features.changes import plain

    def fill_as_old_release(numbers: range) -> None:
        trial.python("-c", OLD_RELEASE, str(len(numbers)))

    compare_with_plain(trial, APP, fill_as_old_release, partial(_fill, plain), goal=None, backlog=BACKLOG)


def masked_log(trial: Trial) -> None:
    """The worker's CPU time for a job that has a secret and logs ten lines, to the same with a text."""
    os.environ["POSTROOM_ENCRYPTION_KEYS"] = base64.urlsafe_b64encode(os.urandom(32)).decode()
    from benchmarks.apps.features.changes import log_with_secret, log_with_text

    fill = partial(_fill, rest=("the partner's token",))
    feature, baseline = partial(fill, log_with_secret), partial(fill, log_with_text)
    compare_with_plain(trial, APP, feature, baseline, goal=None, backlog=BACKLOG)


def tenant_enqueue(trial: Trial) -> None:
    """An enqueue with a chosen id for a tenant, to the same for none."""
    from benchmarks.apps.features.changes import plain

    enqueue = cpu_timer(partial(plain.with_options(job_id="order-7").enqueue, 1), calls=CALLS)
    baseline = warmed(enqueue)

    def for_tenant() -> float:
        with set_tenant("acme"):
            return enqueue()

    trial.compare(warmed(for_tenant), baseline, goal=1.5, seconds=2)


def tenant_status(trial: Trial) -> None:
    """``status`` of an unknown id for no tenant beside 100,000 jobs of tenants, to the same beside 1,000."""
    from benchmarks.apps.features.changes import long_queue, short_queue

    def beside(job: Any, jobs: int) -> Timer:
        with set_tenant("acme"):
            _fill(job, range(jobs))
        return cpu_timer(partial(job.status, "order-7"), calls=10)

    many, few = beside(long_queue, trial.size(100_000)), beside(short_queue, 1000)
    trial.compare(warmed(many), warmed(few), goal=1.5, seconds=2)


def tuples(trial: Trial) -> None:
    """An enqueue with 10,000 tuples that have no annotation, to the same with lists."""
    from benchmarks.apps.features.changes import take_anything

    rows = [(number, "name", 1.5) for number in range(trial.size(10_000))]
    feature = cpu_timer(partial(take_anything.enqueue, rows), calls=3)
    baseline = cpu_timer(partial(take_anything.enqueue, [list(row) for row in rows]), calls=3)
    trial.compare(warmed(feature), warmed(baseline), goal=4, seconds=2)


def flow_loop(trial: Trial, kind: str) -> None:
    """In a test, a flow whose 500 steps are a lambda or report progress, to one whose steps are a plain function."""
    from benchmarks.apps.features.changes import loop

    def drain(kind: str) -> float:
        return in_test(lambda test: cpu_timer(lambda: (loop.enqueue(kind, trial.size(500)), test.drain()))())

    trial.compare(warmed(partial(drain, kind)), warmed(partial(drain, "function")), goal=1.5, seconds=3)


def typed_waits(trial: Trial) -> None:
    """In a test, a flow that takes 50 notifications with a ``type`` one by one, to one whose waits have none."""
    from benchmarks.apps.features.changes import collect

    def notify(test: PostroomMixin, is_typed: bool) -> None:
        count = trial.size(50)
        flow_id = collect.enqueue(count, is_typed)
        for number in range(count):
            notify_flow(collect, flow_id, "item", number)
            test.drain()
        if collect.result(flow_id, timeout=1) != sum(range(count)):
            raise RuntimeError("the flow has lost a notification")

    def cost(is_typed: bool) -> float:
        return in_test(lambda test: cpu_timer(partial(notify, test, is_typed))())

    trial.compare(warmed(partial(cost, True)), warmed(partial(cost, False)), goal=1.5, seconds=3)


def _fill(job: Any, numbers: range, *, rest: tuple[object, ...] = ()) -> None:
    job.enqueue_many([(number, *rest) for number in numbers])


ROWS = {
    "formerly": Row(formerly),
    "masked-log": Row(masked_log),
    "tenant-enqueue": Row(tenant_enqueue),
    "tenant-status": Row(tenant_status),
    "tuples": Row(tuples),
    "flow-lambdas": Row(partial(flow_loop, kind="lambda")),
    "flow-progress": Row(partial(flow_loop, kind="progress")),
    "typed-waits": Row(typed_waits),
}
