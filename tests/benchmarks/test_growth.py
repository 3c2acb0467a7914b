"""The benchmark of growth in its short form. The long one: ``make bench CASE=growth``."""

import pytest


@pytest.mark.slow
@pytest.mark.usefixtures("own_registry")
def test_every_operation_is_answered_and_counted():
    from benchmarks.speed import growth  # It declares a queue.

    figures = growth.run("sqlite", short=True, row="dead").figures
    assert figures["failures"] == []
    for costs in figures["costs"].values():
        assert {"idle", "job", "enqueue", *growth.LOOKUPS, "check", "overview"} == set(costs)
        assert costs["enqueue"]["statements"] >= 1
        assert costs["enqueue"]["steps"] >= 1
