"""For how long ``pause --wait`` counts a worker as unknown that has vanished on another host."""

import time

import pytest

from postroom.base.system import process_tree
from postroom.base.wire.reserved_names import ALL_QUEUES
from postroom.core.consumer.reporting.work_notices import STREAM
from postroom.operate.pauses import PauseWatch
from tests.core.consumer.simulated import SimulatedStage

pytestmark = pytest.mark.medium

APP = "tests.apps.payroll"


@pytest.fixture(autouse=True)
def _on_another_host(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(process_tree, "pid_namespace", lambda: "")


def is_unknown(stage: SimulatedStage, queue: str = ALL_QUEUES) -> bool:
    watch = PauseWatch(stage.broker, [queue])
    stage.broker.pause(queue)
    return bool(watch.wait(idle_timeout=0).unknown)


def test_a_missing_worker_is_unknown_until_its_job_must_have_timed_out(simulated: SimulatedStage) -> None:
    worker = simulated.consumer("--all", app=APP)
    time.sleep(100)
    simulated.publish("transfer", {"number": 1})
    time.sleep(0.2)
    worker.kill()
    time.sleep(300)
    assert not is_unknown(simulated, "invoice")
    assert is_unknown(simulated, "transfer")
    assert is_unknown(simulated)
    time.sleep(60)
    assert not is_unknown(simulated)


def test_an_idle_worker_writes_nothing_and_is_not_missed(simulated: SimulatedStage) -> None:
    worker = simulated.consumer("--all", app=APP)
    simulated.publish("transfer", {"number": 1})
    time.sleep(80)
    offset = simulated.broker.newest(STREAM).offset
    time.sleep(100)
    assert simulated.broker.newest(STREAM).offset == offset
    worker.kill()
    assert not is_unknown(simulated)


def test_a_worker_that_has_stopped_is_not_missed(simulated: SimulatedStage) -> None:
    worker = simulated.consumer("--all", app=APP)
    simulated.publish("transfer", {"number": 1})
    time.sleep(4)
    simulated.stop(worker)
    assert not is_unknown(simulated)
