"""The options of jobs that share a queue."""

from itertools import permutations

import pytest

from postroom import Queue, Retry, job
from postroom.extend import find_assignment

JOBS = {"chart": {"thread_safe": False}, "mail": {"concurrency": 4}, "export": {}}


@pytest.mark.parametrize("names", list(permutations(JOBS)), ids="-".join)
def test_an_unsafe_job_overrides_the_concurrency_of_its_neighbour(names, caplog):
    for name in names:
        job(name, queue="reports", **JOBS[name])(lambda: None)
    options = find_assignment("reports").options
    assert (options.thread_safe, options.concurrency, options.max_concurrency) == (False, None, 4)
    assert caplog.text.count("'chart' has thread_safe=False, although 'mail' has concurrency=4") == 1


def test_an_unsafe_job_keeps_the_processes_of_its_neighbour():
    job("chart", queue="reports", thread_safe=False)(lambda: None)
    job("mail", queue="reports", concurrency=4, processes=2)(lambda: None)
    options = find_assignment("reports").options
    assert (options.concurrency, options.processes, options.max_concurrency) == (None, 2, None)


@pytest.mark.parametrize(("options", "expected_runs"), [({}, 2), ({"expires": 1000}, 3), ({"expires": None}, 5)])
def test_a_job_inherits_the_expiry_of_its_queue(postroom, options, expected_runs):
    runs = []

    @job(queue=Queue("polls", expires=600), **options)
    def poll() -> None:
        runs.append("poll")
        raise Retry(after=400, max_attempts=5)

    poll.enqueue()
    postroom.drain(raises=False)
    assert len(runs) == expected_runs
