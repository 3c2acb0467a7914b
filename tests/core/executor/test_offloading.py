"""An interruption ends the work that async code has handed to threads, pools and subprocesses."""

import sys

import pytest

from tests.core.consumer.stage import Stage, alive

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux shows a thread's child processes")

APP = "tests.apps.offloading"
ONE_AFTER_THE_OTHER = ["begin", "end", "begin", "end"]


def history(stage: Stage, how: str) -> list[str]:
    return [effect["did"] for effect in stage.effects("work") if effect["n"] == how]


@pytest.mark.slow
def test_a_timeout_interrupts_a_thread_and_the_retry_waits_for_its_cleanup(stage: Stage) -> None:
    ways = ["to_thread", "child of a thread", "shared pool", "own pool", "task group", "not awaited", "sync_to_async"]
    stage.publish("offloads", *({"how": how} for how in ways))
    stage.publish("steps", {"how": "step"})
    stage.publish("decorated", {"how": "decorated"})
    stage.consumer("--all", app=APP)
    stage.until(lambda: len(stage.dead("offloads")) == len(ways) and stage.dead("steps") and stage.dead("decorated"))
    ways += ["step", "decorated"]
    assert {how: history(stage, how)[:4] for how in ways} == dict.fromkeys(ways, ONE_AFTER_THE_OTHER)
    assert {effect["error"] for effect in stage.effects("seen")} == {"TimeLimitReached"}
    assert all("TimeLimitReached: over its limit of 1 s" in reason for reason in stage.reasons("offloads").values())
    assert "killed" not in stage.log()


@pytest.mark.slow
def test_a_job_keeps_its_place_until_work_that_is_not_interrupted_has_ended(stage: Stage) -> None:
    ways = ["shielded", "process pool"]
    stage.publish("offloads", *({"how": how} for how in ways))
    stage.consumer("--queue", "offloads", "--kill-after", "60", app=APP)
    stage.until(lambda: len(stage.ns("cancelled")) == len(ways) and len(stage.ns("work")) >= len(ways))
    stage.publish("offloads", {"how": "to_thread"})  # The others would be retried while this one times out twice.
    stage.until(lambda: stage.dead("offloads"))
    assert [history(stage, how) for how in ways] == [["begin"], ["begin"]]
    stage.open_gate()
    stage.until(lambda: stage.empty("offloads"))
    assert [history(stage, how) for how in ways] == [ONE_AFTER_THE_OTHER] * 2
    assert set(stage.ns("seen")) == {"to_thread"}


@pytest.mark.slow
def test_work_that_does_not_end_is_killed_at_the_hard_limit(stage: Stage) -> None:
    stage.publish("offloads", {"how": "process pool"})
    stage.consumer("--queue", "offloads", "--kill-after", "0.5", app=APP)
    stage.until(lambda: len(stage.effects("work")) == 2)
    assert not alive(stage.effects("work")[0]["pid"])


@pytest.mark.slow
def test_a_timeout_ends_subprocesses_and_their_descendants_before_the_retry(stage: Stage) -> None:
    ways = ["exec", "shell", "stubborn", "session", "kills", "waits"]
    stage.publish("spawns", *({"how": how} for how in ways))
    stage.consumer("--queue", "spawns", app=APP)
    stage.until(lambda: len(stage.dead("spawns")) == len(ways))
    assert [effect["running"] for effect in stage.effects("spawns")] == [[]] * 2 * len(ways)
    pids = [int(pid) for how in ways for pid in (stage.folder / f"pids-{how}").read_text().split()]
    assert len(pids) == 4 * len(ways)
    assert not any(map(alive, pids))
    assert "killed" not in stage.log()


@pytest.mark.slow
def test_a_cancellation_interrupts_the_thread_and_spares_other_jobs(stage: Stage) -> None:
    cancelled, _ = stage.publish("patient", {"how": "to_thread"}, {"how": "shared pool"})
    stage.consumer("--queue", "patient", app=APP)
    stage.until(lambda: len(stage.effects("work")) == 2)
    stage.start("-c", f"from {APP} import patient; patient.cancel({cancelled!r}, running=True)")
    stage.until(lambda: history(stage, "to_thread") == ["begin", "end"])
    assert [(effect["n"], effect["error"]) for effect in stage.effects("seen")] == [("to_thread", "EventCancelled")]
