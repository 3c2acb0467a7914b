"""A task that a worker had ready behind a slow one does not lose its place in the queue."""

import pytest

from tests.celery.simulated_tasks import Tasks


@pytest.mark.medium
def test_tasks_behind_a_slow_one_go_to_another_worker_before_the_backlog(simulated):
    tasks = Tasks(simulated)
    tasks.consumer()
    for number in range(30):  # After quick tasks, the worker records starts in advance.
        tasks.linked(f"quick-{number}").delay()
    tasks.finish()
    tasks.linked("slow", do="wait", seconds=200).delay()
    backlog = [f"task-{number}" for number in range(100)]
    for name in backlog:
        tasks.linked(name, do="wait", seconds=1).delay()
    tasks.consumer()
    tasks.finish(300)
    order = [name for name in simulated.ns("begin") if name in backlog]
    assert sorted(order) == sorted(backlog)
    assert order.index("task-0") < 20
