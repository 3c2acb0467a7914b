"""The benchmark of several workers in its short form, without Dramatiq. The long one: ``make bench CASE=fleet``."""

import pytest


@pytest.mark.slow
@pytest.mark.usefixtures("own_registry")
def test_every_job_runs_once_in_each_row() -> None:
    from benchmarks.speed import fleet  # It declares a queue.

    result = fleet.run(short=True)
    assert result.held, result.line()
    assert [result.figures[row]["sqlite"]["seconds"] > 0 for row in fleet.ROWS] == [True] * 3
