"""The comparison with the last release. The long form is ``make bench CASE=regression``."""

import random
from itertools import count

import pytest


@pytest.fixture
def regression():
    from benchmarks.speed import regression  # It declares a queue.

    return regression


def count_failures(regression, *, loss, noise):
    """Returns how many of 200 simulated runs fail, on a machine whose speed varies twofold between rounds."""
    generator = random.Random(0)
    failures = 0
    for _ in range(200):
        baseline = [generator.uniform(1, 2) for _ in range(10)]
        candidate = [cost * loss * generator.lognormvariate(0, noise) for cost in baseline]
        comparison = regression.compare(candidate, baseline)
        failures += comparison.ratio > comparison.bound
    return failures


@pytest.mark.parametrize(("loss", "noise"), [(1, 0.3), (0.5, 0.1), (1.02, 0)])
def test_noise_gains_and_tiny_losses_pass(regression, loss, noise):
    assert count_failures(regression, loss=loss, noise=noise) <= 1


@pytest.mark.parametrize(("loss", "noise"), [(1.1, 0.02), (1.4, 0.1), (60, 0.5)])
def test_a_loss_beyond_the_noise_fails(regression, loss, noise):
    assert count_failures(regression, loss=loss, noise=noise) == 200


def fails_in_time(regression, seed, loss):
    """Simulates a run with time for 100 further rounds. One of nine measurements has the loss, and the ratio of
    each round scatters by 14 %."""
    generator = random.Random(seed)

    def measure(true_cost):
        return {"cost": true_cost * generator.lognormvariate(0, 0.1)}

    all_series = [regression.Series(measure, {"candidate": cost, "baseline": 1}) for cost in [loss] + [1] * 8]
    rounds = count()
    regression.measure_until_decided(all_series, regression.MIN_ROUNDS, lambda: next(rounds) < 100)
    return any(series.comparisons["cost"].ratio > series.comparisons["cost"].bound for series in all_series)


@pytest.mark.medium
def test_the_remaining_time_finds_a_loss_of_15_percent(regression):
    assert sum(fails_in_time(regression, seed, loss=1.15) for seed in range(50)) >= 49
    assert sum(fails_in_time(regression, seed, loss=1.0) for seed in range(50)) <= 1


@pytest.mark.slow
def test_this_source_and_the_last_release_are_both_measured(regression):
    figures = regression.run(short=True, row="sqlite").figures
    assert figures["sqlite_keyed_us"].keys() == {"candidate", "baseline"}
