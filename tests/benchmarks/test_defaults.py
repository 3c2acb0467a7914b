"""The benchmark of the defaults in its short form, without the peers. The long one: ``make bench CASE=defaults``."""

import pytest


@pytest.mark.slow
@pytest.mark.rabbitmq
@pytest.mark.usefixtures("rabbit_installed")
def test_the_mixed_load_is_measured() -> None:
    from benchmarks.speed import defaults  # not at collection, because its import assigns a worker

    assert defaults.run(short=True, row="mixed").held
