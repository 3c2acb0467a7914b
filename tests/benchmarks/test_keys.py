"""The benchmark of keys in its short form. The long one: ``make bench CASE=keys``."""

import pytest

from benchmarks.speed import keys


@pytest.mark.slow
def test_a_tenant_starts_within_a_second_behind_a_backlog():
    assert keys.run("sqlite", short=True, row="neighbour").held
