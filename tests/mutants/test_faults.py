"""Keeps the mutants in step with the source and the tests, because ``make test`` does not apply them."""

import re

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
    text = (ROOT / file).read_text()
    shared = re.findall(r"^from ([\w.]+) import \*", text, re.MULTILINE)  # a suite that several modules run
    texts = [text, *((ROOT / f"{module.replace('.', '/')}.py").read_text() for module in shared)]
    assert any(f"def {names[-1]}(" in each for each in texts)


def test_every_promise_has_a_mutant():
    assert {promise for mutant in load() for promise in mutant.promises} == set(range(1, POINTS + 1))
