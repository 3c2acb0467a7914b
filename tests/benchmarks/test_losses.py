"""A benchmark that leaves a backlog fails if a job is missing from it."""

import pytest

from benchmarks.speed import losses
from benchmarks.speed.keys import Site
from testbed.scene import scene


def test_a_backlog_must_be_complete(monkeypatch):
    monkeypatch.setattr(losses, "TIMEOUT", 0)
    with scene("sqlite") as here:
        Site(here, {}).enqueue(3, 1, 0)
        losses.purge_backlog(here, ["work"], expected=3)
        with pytest.raises(RuntimeError, match="jobs of work are lost: 0 wait instead of 1"):
            losses.purge_backlog(here, ["work"], expected=1)
