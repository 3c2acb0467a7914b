"""The load of the benchmark of keys, judged by a count. The benchmark itself: ``make bench CASE=keys``."""

import pytest

from benchmarks.speed.keys import TENANTS, Site
from testbed.scene import scene
from testbed.waiting import eventually

BACKLOG = 20_000


@pytest.mark.slow
def test_a_tenant_overtakes_the_backlog_of_another():
    with scene("sqlite") as here:
        site = Site(here, TENANTS)
        site.enqueue(BACKLOG, 1, 0.01)
        site.file_backlog()
        eventually(site.starts, here.log)
        enqueued = site.enqueue(20, 20, 0.01, "other")
        eventually(lambda: len(site.starts("other")) == 20, here.log)
        last_start = max(site.starts("other"))
        starts = site.starts()
    assert sum(at <= enqueued for at in starts) < BACKLOG / 2, "the backlog was no obstacle"
    assert sum(enqueued < at <= last_start for at in starts) < BACKLOG / 20
