"""The benchmark of real jobs in its short form, without the peers. The long one: ``make bench CASE=jobs``."""

import pytest

from tests.long_runs import size


@pytest.mark.slow
@pytest.mark.postgres
@pytest.mark.usefixtures("postgres_installed")
@pytest.mark.parametrize("row", ["orm", "sqlalchemy"][: size(1, 2)])
def test_each_job_runs_once_and_is_measured(row: str) -> None:
    from benchmarks.speed import jobs  # not at collection, because its import assigns a worker

    result = jobs.run(short=True, row=row, peers=[])
    assert result.goals
    assert all(goal.value > 0 for goal in result.goals), result.line()
