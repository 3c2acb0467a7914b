"""The benchmark of schedules and output in its short form. The long one: ``make bench CASE=saas``."""

import pytest

from benchmarks.speed import saas


@pytest.mark.slow
def test_nothing_is_missing():
    figures = saas.run("sqlite", short=True).figures
    assert (figures["missing"], figures["missing_or_twice"]) == (0, 0)
