"""Lifespans in real consumers."""

from collections import defaultdict

import pytest

from tests.core.consumer.stage import Stage

APP = "tests.apps.resourceful"
LIFE = ["plain starts", "app starts", "worker starts", "worker stops", "app ends", "plain ends"]


@pytest.mark.medium
@pytest.mark.parametrize(("flags", "processes"), [((), 2), (("--in-process",), 1)])
def test_each_process_runs_them_once_around_its_workers(stage: Stage, flags: tuple[str, ...], processes: int) -> None:
    stage.publish("single", {"n": 0, "do": "gate"}, *({"n": n} for n in range(1, 6)))
    stage.publish("synchronous", {"n": 6})
    pool = flags or ("--processes", "2")
    consumer = stage.consumer("--queue", "single", "--queue", "synchronous", *pool, app=APP)
    # A stop kills an executor that is not ready. The second one is, once it has run an event beside the gate.
    stage.until(lambda: processes == 1 or set(stage.ns()) - {6})
    stage.open_gate()
    stage.until(lambda: len(stage.ns()) == 7)
    assert stage.stop(consumer) == 0
    assert all(each["is_ours"] for each in stage.effects("end"))
    lives = defaultdict(list)
    for each in stage.effects("life"):
        lives[each["pid"]].append(each["n"])
    assert list(lives.values()) == [LIFE] * processes
    assert stage.effects("life")[0]["thread"] == "MainThread"
    assert "imports the application itself" not in stage.log(), "a lifespan does not prevent forking"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("trouble", "reason"),
    [
        ("fail", "ConnectionRefusedError: the cache is down\n    The lifespan FastAPI raised this error at startup."),
        ("hang", "the lifespan FastAPI has not started within 0.2 s"),
    ],
)
def test_a_bad_start_is_logged_and_costs_no_attempt(stage: Stage, trouble: str, reason: str) -> None:
    (stage.folder / trouble).touch()
    stage.publish("single", {"n": 1})
    stage.consumer("--queue", "single", app=APP)
    stage.until(lambda: "single cannot start" in stage.log() and reason in stage.log())
    (stage.folder / trouble).unlink()
    stage.until(lambda: stage.ns() == [1])
    assert stage.effects("end")[0]["attempt"] == 1


@pytest.mark.medium
def test_an_executor_whose_lifespan_has_ended_is_replaced(stage: Stage) -> None:
    stage.publish("synchronous", {"n": 1})
    stage.consumer("--queue", "synchronous", app=APP)
    stage.until(lambda: stage.ns() == [1] and stage.empty("synchronous"))
    (stage.folder / "collapse").touch()
    stage.until(lambda: stage.ns("life").count("app starts") == 2)
    assert "the lifespan FastAPI has ended early" in stage.log()
    assert "the subscription is lost" in stage.log()
    stage.publish("synchronous", {"n": 2})
    stage.until(lambda: stage.ns() == [1, 2])
