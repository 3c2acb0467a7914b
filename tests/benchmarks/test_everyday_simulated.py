"""The traffic of the benchmark ``everyday`` on the simulated machine, where only decisions cause waits."""

import time
from collections import defaultdict

import pytest

from benchmarks.apps.everyday.traffic import INVITE, ORDINARY, plan

QUEUES = {job: f"kind{number}" for number, job in enumerate([*ORDINARY, INVITE])}


@pytest.mark.slow
@pytest.mark.parametrize(("memory", "p95"), [("16GB", 0.05), ("512MB", 0.5)])
def test_ordinary_jobs_hardly_wait(simulated, memory, p95):
    flags = ("--memory", memory, "--connections", "1000")
    simulated.fork("-m", "postroom", "worker", *QUEUES.values(), "--app", "tests.apps.kinds", *flags)
    time.sleep(2)
    began = time.monotonic()
    enqueued = defaultdict(list)
    for call in plan(seconds=60, invitations=300):
        time.sleep(max(0, began + call.at - time.monotonic()))
        simulated.publish(QUEUES[call.job], {"computes": call.cpu, "waits": call.wait})
        enqueued[call.job].append(time.monotonic())
    time.sleep(5)
    counts_from = began
    if memory == "512MB":  # There is no room for jobs of unknown size, so waits count once each kind has ended.
        ends = simulated.effects("end")
        counts_from = max(min(end["at"] for end in ends if end["n"] == QUEUES[job]) for job in ORDINARY)
        assert counts_from - began < 30, "the burst is not measured"
    waits = []
    for job in ORDINARY:
        starts = [effect["at"] for effect in simulated.effects("begin") if effect["n"] == QUEUES[job]]
        for at, start in zip(enqueued[job], starts, strict=True):
            if start >= counts_from:
                waits.append(start - max(at, counts_from))
    waits.sort()
    assert waits[len(waits) * 95 // 100] < p95
    assert waits[-1] < 5
