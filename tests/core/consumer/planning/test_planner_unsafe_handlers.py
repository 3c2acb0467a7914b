"""``thread_safe=False`` holds under every command, size and pool of Celery."""

from itertools import permutations

import pytest

from tests.core.consumer.simulated import under_both_commands

APP = "tests.apps.exclusive"
FUNCTIONS = ["unsafe_job", "unsafe_dedicated", "unsafe_function"]
SYNCHRONOUS = [*FUNCTIONS, "unsafe_class", "unsafe_batch", "neighbour"]
ASYNC = ["unsafe_async", "async_neighbour"]
EVENTS = 4


@pytest.mark.medium
@under_both_commands
@pytest.mark.parametrize("queues", [SYNCHRONOUS, SYNCHRONOUS + ASYNC], ids=["synchronous", "mixed"])
@pytest.mark.parametrize(
    ("flags", "celery_pool"),
    [
        ("", None),
        ("--processes 2", None),
        ("--threads 3", None),
        ("--processes 1 --threads 4", None),
        ("", "threads"),
        ("-c 3", "threads"),
        ("-c 3", "prefork"),
        ("-c 3", "solo"),
    ],
)
def test_a_handler_that_is_not_thread_safe_runs_alone_in_every_mode(
    simulated, monkeypatch, queues, flags, celery_pool
):
    served_queues = list(queues)
    if celery_pool is not None:
        monkeypatch.setenv("POSTROOM_CELERY", f"{APP}:app")
        monkeypatch.setenv("WORKER_POOL", celery_pool)
        served_queues.append("celery.celery")
    if simulated.command == "process_queue":
        served_queues = [f"--queue={queue}" for queue in served_queues]
    for queue in queues:
        simulated.publish(queue, *[{}] * EVENTS)
    simulated.consumer(*served_queues, *flags.split(), app=APP)
    simulated.until(lambda: len(simulated.ns()) == EVENTS * len(queues), 60)

    runs = simulated.effects("end")
    for run, other in permutations(runs, 2):
        if run["n"].startswith("unsafe") and run["pid"] == other["pid"]:
            assert run["at"] <= other["began"] or other["at"] <= run["began"], (run, other)
    assert all(run["is_main"] for run in runs if run["n"] in FUNCTIONS)
