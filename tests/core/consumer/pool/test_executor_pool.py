"""Executors that start, cannot start, are recycled, and are started again."""

import itertools
import json

import pytest

from testbed.waiting import TIMEOUT
from tests.core.consumer.simulated import SimulatedStage
from tests.core.consumer.stage import Stage, children

IMPORT_SECONDS = 0.7  # seconds that tests.apps.slow_start takes to import

WORKING_APP = """
from postroom import Queue, assign_queue
from tests.apps.acts import act
queue = Queue("mended", backoff=0.02)
assign_queue(queue)(act)
"""


@pytest.mark.medium
def test_an_application_that_cannot_be_imported_ends_the_worker(stage: Stage) -> None:
    consumer = stage.consumer("--all", app="tests.apps.broken")
    assert consumer.wait(TIMEOUT) == 1
    assert "tests.apps.broken cannot be started" in stage.log()
    assert "ZeroDivisionError" in stage.log()
    exiting_consumer = stage.consumer("--all", app="tests.apps.exits")
    assert exiting_consumer.wait(TIMEOUT) == 1
    assert "tests.apps.exits cannot be started" in stage.log(exiting_consumer)
    assert "SystemExit: 3" in stage.log(exiting_consumer)


def test_declarations_that_cannot_be_decoded_fail_the_start(stage: Stage) -> None:
    (stage.folder / "mistyped.py").write_text(f"{WORKING_APP}queue.max_crashes = '3'")
    assert stage.consumer("--all", app="mistyped", PYTHONPATH=f"{stage.folder}:src:.").wait(TIMEOUT) == 1
    assert "mistyped cannot be started" in stage.log()
    assert "has a value of the wrong type: Expected `int`, got `str`" in stage.log()


@pytest.mark.slow
def test_gevents_threads_are_refused(stage: Stage) -> None:
    (stage.folder / "greenlets.py").write_text(f"from gevent import monkey\nmonkey.patch_all()\n{WORKING_APP}")
    for flags in ((), ("--in-process",)):
        consumer = stage.consumer("--all", *flags, app="greenlets", PYTHONPATH=f"{stage.folder}:src:.")
        assert consumer.wait(TIMEOUT) == 1
        assert "workers need real threads, and gevent's monkey.patch_all() has replaced them" in stage.log(consumer)
        assert "Traceback" not in stage.log(consumer)


def test_once_without_a_database_fails_the_start(stage: Stage) -> None:
    (stage.folder / "once_app.py").write_text(
        "from postroom import assign_queue\n@assign_queue('once', once=True)\ndef book(event): ...\n"
    )
    consumer = stage.consumer("--all", app="once_app", PYTHONPATH=f"{stage.folder}:src:.")
    assert consumer.wait(TIMEOUT) == 1
    assert "queue 'once' is declared once=True, which needs the application's database" in stage.log()
    assert "Traceback" not in stage.log()


def test_an_unknown_queue_is_refused_with_a_suggestion(stage: Stage) -> None:
    consumer = stage.consumer("--queue", "plane")
    assert consumer.wait(TIMEOUT) == 1
    assert stage.log() == "postroom: no handler is assigned to a queue 'plane'; did you mean 'plain'?\n"


def test_celerys_flag_refuses_the_queue_of_a_job(stage: Stage) -> None:
    consumer = stage.consumer("-Q", "plain")
    assert consumer.wait(TIMEOUT) == 1
    assert stage.log() == "postroom: 'plain' is not one of Celery's queues, as -Q expects: use --queue plain\n"


def test_a_broker_in_memory_is_refused(stage: Stage) -> None:
    consumer = stage.consumer("--all", app="tests.apps.in_memory", POSTROOM_BROKER="")
    assert consumer.wait(TIMEOUT) == 1
    assert "memory:// lives in one process" in stage.log()


@pytest.mark.slow
def test_a_broken_module_is_logged_once_and_retried_until_it_is_fixed(stage: Stage) -> None:
    app = stage.folder / "mended_app.py"
    app.write_text(WORKING_APP)
    consumer = stage.consumer("--all", app="mended_app", PYTHONPATH=f"{stage.folder}:src:.")
    stage.publish("mended", {"n": 1})
    stage.until(lambda: stage.ns() == [1] and stage.empty("mended"))
    app.write_text("this is no Python")
    stage.publish("mended", {"n": 2, "do": "os._exit"})
    # It is tried again and again, and says why once.
    started: set[int] = set()

    def tried_again() -> bool:
        started.update(children(consumer.pid))
        return len(started) >= 5 and "cannot start" in stage.log(consumer)

    stage.until(tried_again)
    stage.publish("mended", {"n": 3})
    assert stage.log(consumer).count("cannot start") == 1
    assert stage.log(consumer).count("SyntaxError") == 1
    # What waits is there for other consumers to take.
    stage.until(lambda: stage.broker.figures("mended").ready >= 1)
    app.write_text(WORKING_APP)
    stage.until(lambda: 3 in stage.ns())
    assert stage.stop(consumer) == 0


@pytest.mark.medium
def test_recycling_by_count_causes_no_pause_and_loses_no_event(stage: Stage) -> None:
    """The next executor has started, which takes its time, before the last event goes to the old one."""
    count = 400
    consumer = stage.consumer("--queue", "slowly_recycled", app="tests.apps.slow_start")
    stage.publish("slowly_recycled", *({"n": n, "do": "wait", "seconds": 0.02} for n in range(count)))
    stage.until(lambda: len({effect["pid"] for effect in stage.effects("end")}) >= 2)
    assert stage.stop(consumer) == 0
    waiting = [json.loads(message.body)["n"] for message in stage.broker.peek("slowly_recycled", count)]
    assert sorted(stage.ns() + waiting) == list(range(count))
    assert stage.dead("slowly_recycled") == []
    ends = sorted(effect["at"] for effect in stage.effects("end"))
    assert max(later - sooner for sooner, later in itertools.pairwise(ends)) < IMPORT_SECONDS


def test_one_executor_is_left_after_recycling(simulated: SimulatedStage) -> None:
    consumer = simulated.consumer("--queue", "recycled")
    simulated.publish("recycled", *({"n": n, "do": "wait", "seconds": 0.02} for n in range(20)))
    simulated.until(lambda: len(simulated.ns()) == 20 and simulated.empty("recycled"))
    assert sorted(simulated.ns()) == list(range(20))
    simulated.until(lambda: len(simulated.children(consumer.pid)) == 1)
    assert simulated.dead("recycled") == []
    assert simulated.stop(consumer) == 0


@pytest.mark.medium
def test_an_executor_over_its_memory_limit_is_replaced(stage: Stage) -> None:
    consumer = stage.consumer("--queue", "fat")
    stage.until(lambda: len(children(consumer.pid)) == 1 and stage.broker.figures("fat").consumers == 1)
    (first,) = children(consumer.pid)
    for n in range(4):
        stage.publish("fat", {"n": n})
    stage.until(lambda: len(stage.ns()) == 4 and stage.empty("fat"))
    stage.until(lambda: len(children(consumer.pid)) == 1 and children(consumer.pid) != [first])
    assert stage.stop(consumer) == 0


def test_a_failed_event_also_triggers_recycling_by_memory(simulated: SimulatedStage) -> None:
    consumer = simulated.consumer("--queue", "leaking", app="tests.apps.recycling")
    simulated.publish("leaking", {"do": "fail"})
    simulated.until(lambda: simulated.dead("leaking"))
    (begun,) = simulated.effects("begin")
    simulated.until(lambda: not simulated.alive(begun["pid"]))
    assert len(simulated.children(consumer.pid)) == 1


def test_a_queue_is_left_to_others_while_a_spent_executor_has_no_successor(simulated: SimulatedStage) -> None:
    simulated.consumer("--queue", "connected", app="tests.apps.recycling", AWAY="away")
    simulated.until(lambda: simulated.broker.figures("connected").consumers == 1)
    (simulated.folder / "away").touch()
    simulated.publish("connected", *({"n": n} for n in range(10)))
    simulated.until(lambda: "connected cannot start" in simulated.log() and len(simulated.ns()) == 3)
    simulated.until(lambda: simulated.broker.figures("connected").ready == 7)
    assert simulated.broker.figures("connected").consumers == 0
    (simulated.folder / "away").unlink()
    simulated.until(lambda: simulated.empty("connected"))
    assert sorted(simulated.ns()) == list(range(10))
    assert "connected can start again" in simulated.log()


@pytest.mark.medium
@pytest.mark.parametrize("seconds", [0, 7, 15])
def test_a_recycled_worker_has_the_grace_period_to_stop(simulated: SimulatedStage, seconds: float) -> None:
    simulated.publish("connected", {}, {}, {"do": "wait", "seconds": seconds})
    simulated.consumer("--queue", "connected", app="tests.apps.recycling")
    simulated.until(lambda: len(simulated.ns()) == 3)
    executor = simulated.effects("end")[-1]["pid"]
    simulated.until(lambda: not simulated.alive(executor))
    assert [effect["pid"] for effect in simulated.effects("stopped")] == [executor]


@pytest.mark.medium
@pytest.mark.parametrize("header", ["postroom-suspect", "postroom-crashes"])
def test_an_oversized_suspect_is_buried_without_a_run(stage: Stage, header: str) -> None:
    (event,) = stage.publish("plain", b'{"n": 1' + b" " * 2000 + b"}", headers={header: 1})
    stage.consumer("--all")
    stage.until(lambda: stage.dead("plain") or stage.ns("begin"))
    assert not stage.ns("begin")
    assert "max_bytes is 1000" in stage.reasons("plain")[event]


@pytest.mark.medium
def test_an_in_process_worker_runs_every_kind_of_handler_itself(stage: Stage) -> None:
    stage.publish("plain", {"n": 1}, {"n": 2, "do": "fail"}, b"rubbish", b'"' + b"x" * 2000 + b'"')
    stage.publish("tasks", {"n": 3})
    stage.publish("batch", {"n": 4}, {"n": 5})
    consumer = stage.consumer("--all", "--in-process")
    stage.until(lambda: len(stage.dead("plain")) == 3 and 3 in stage.ns() and stage.effects("batch done"))
    assert {effect["pid"] for effect in stage.effects("begin")} == {consumer.pid}
    assert not children(consumer.pid)
    assert any("max_bytes is 1000" in reason for reason in stage.reasons("plain").values())


@pytest.mark.medium
def test_an_in_process_worker_finishes_only_its_running_event_at_shutdown(stage: Stage) -> None:
    consumer = stage.consumer("--all", "--in-process")
    # After a quick event, the worker prefetches several.
    stage.publish("plain", {"n": 1})
    stage.until(lambda: 1 in stage.ns())
    stage.publish("plain", {"n": 6, "do": "gate"}, {"n": 7})
    stage.until(lambda: 6 in stage.ns("begin"))
    consumer.terminate()
    stage.open_gate()
    assert consumer.wait(TIMEOUT) == 0
    assert 6 in stage.ns()
    assert stage.broker.figures("plain").ready == 1
