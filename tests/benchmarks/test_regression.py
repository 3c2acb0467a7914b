"""The comparison with the last release. The long form is ``make bench CASE=regression``."""

import random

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
        baseline = [generator.uniform(1, 2) for _ in range(regression.MAX_ROUNDS)]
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


@pytest.mark.slow
def test_this_source_and_the_last_release_are_both_measured(regression):
    figures = regression.run(short=True, row="sqlite").figures
    assert figures["sqlite_keyed_us"].keys() == {"candidate", "baseline"}
