"""The benchmark of growth in its short form. The long one: ``make bench CASE=growth``."""

import pytest

from benchmarks.speed import growth


@pytest.mark.slow
def test_every_operation_is_answered_and_counted():
    figures = growth.run("sqlite", short=True, row="dead").figures
    assert figures["failures"] == []
    for costs in figures["costs"].values():
        assert {"idle", "job", "enqueue", *growth.LOOKUPS, "check", "overview"} == set(costs)
        assert costs["enqueue"]["statements"] >= 1
        assert costs["enqueue"]["steps"] >= 1
