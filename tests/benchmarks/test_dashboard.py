"""The benchmark of the dashboard in its short form. The long one: ``make bench CASE=dashboard``."""

import pytest

from benchmarks.speed import dashboard


@pytest.mark.slow
def test_all_pages_are_measured() -> None:
    result = dashboard.run("sqlite", short=True)
    assert result.goals
    assert all(goal.value > 0 for goal in result.goals), result.line()
