"""Keeps the mutants in step with the source and the tests, because ``make test`` does not apply them."""

import pytest

from . import ROOT, load

POINTS = 18
"""The number of promises in the contract."""


@pytest.mark.parametrize("mutant", load(), ids=lambda mutant: mutant.name)
def test_a_mutant_fits_the_source_and_names_its_test(mutant):
    for path, text in mutant.sources().items():
        compile(text, path, "exec")
    file, *names = mutant.caught_by.partition("[")[0].split("::")
    assert names, "caught_by names a test"
    assert f"def {names[-1]}(" in (ROOT / file).read_text()


def test_every_promise_has_a_mutant():
    assert {promise for mutant in load() for promise in mutant.promises} == set(range(1, POINTS + 1))
