"""Keeps the mutants in step with the source and the tests, because ``make test`` does not apply them."""

import pytest

from tests.tiers import TIERS, Tier

from . import load

POINTS = 26
"""The number of promises in the contract."""


@pytest.mark.parametrize("mutant", load(), ids=lambda mutant: mutant.name)
def test_a_mutant_fits_the_source(mutant):
    for path, text in mutant.sources().items():
        compile(text, path, "exec")


def test_the_tests_that_catch_the_mutants_are_in_make_test(pytestconfig):
    if pytestconfig.args != pytestconfig.getini("testpaths"):
        pytest.skip("this run has collected only some of the tests")
    short = [test for test, tier in pytestconfig.stash[TIERS].items() if tier is Tier.short]
    names = {*short, *(test.partition("[")[0] for test in short)}
    assert [mutant.caught_by for mutant in load() if mutant.caught_by not in names] == []


def test_every_promise_has_a_mutant():
    assert {promise for mutant in load() for promise in mutant.promises} == set(range(1, POINTS + 1))
