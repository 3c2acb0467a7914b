"""The benchmark of mixed traffic in its short form, without the peers. The long one: ``make bench CASE=everyday``."""

import pytest


@pytest.mark.slow
@pytest.mark.rabbitmq
@pytest.mark.usefixtures("rabbit_installed", "own_registry")
def test_the_traffic_runs_and_is_measured():
    from benchmarks.speed import everyday  # It declares a queue.

    result = everyday.run(short=True, row="plain")
    assert result.held, result.line()
