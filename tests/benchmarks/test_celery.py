"""The benchmark of Celery's tasks in its short form, without the peers. The long one: ``make bench CASE=celery``."""

import pytest


@pytest.mark.slow
@pytest.mark.postgres
@pytest.mark.usefixtures("postgres_installed")
def test_each_row_is_measured() -> None:
    from benchmarks.speed import celery  # not at collection, because its import assigns a worker

    figures = celery.run(short=True, peers=[]).figures
    assert figures["empty"]["postroom"]["rate"] > 0
    assert figures["orm"]["postroom"]["rate"] > 0
    assert figures["size"]["postroom"]["processes"] == 6
