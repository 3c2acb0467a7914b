"""The first publish of a process imports the broker's modules. Others may publish meanwhile."""

import os
import subprocess
import sys

import pytest

from postroom.brokers.connect import connect
from tests import long_runs
from tests.brokers.conformance.site import ids
from tests.core.publish.conftest import PausableBroker

THREADS = 20


@pytest.mark.slow
@pytest.mark.parametrize("processes", [long_runs.size(4, 40)])
@pytest.mark.parametrize(("who", "events"), [("threads", THREADS), ("signal", 2)])
def test_others_publish_during_the_first_publish(
    pausable_broker: PausableBroker, processes: int, who: str, events: int
) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "tests.core.publish.first_publish", who, str(processes), str(THREADS)],
        env={**os.environ, "POSTROOM_BROKER": pausable_broker.url},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    assert not done.stderr
    published = done.stdout.split()
    assert len(published) == events * processes
    broker = connect(pausable_broker.url)
    assert sorted(ids(broker.peek("first_publish", 1000))) == sorted(published)
    broker.purge("first_publish")
    broker.close()
