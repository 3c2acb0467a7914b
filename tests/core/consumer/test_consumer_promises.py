"""Promises of the contract, each at one moment at which it is easily broken.

The clock is virtual, so a test lets enough time pass and then asserts what must have happened by then.
"""

import os
import signal
import time

import pytest

from postroom import event_status
from postroom.base.wire import headers as h
from postroom.brokers.interface.dead_letters import SweepAction
from testbed.simulator.kernel import Process
from tests.core.consumer.gates.ordered_events import publish
from tests.core.consumer.simulated import SimulatedStage

APP = "tests.apps.promised"


def kill_first_at(simulated: SimulatedStage, moment: str) -> list[Process]:
    """Kills the first process that reaches this step, and then adds it to the list."""
    kernel, killed = simulated.machine.kernel, []

    def kill_once(process, step: str) -> bool:
        if step != moment or killed:
            return False
        killed.append(process)
        kernel.call_later(0, lambda: process.signal(signal.SIGKILL))
        return True

    kernel.traps.append(kill_once)
    return killed


@pytest.mark.parametrize("moment", ["commit", "answer to commit"])
def test_once_has_one_effect_if_the_executor_dies_at_the_commit(simulated: SimulatedStage, moment: str) -> None:
    database = simulated.machine.database
    database.execute("CREATE TABLE entries (number)")
    killed = kill_first_at(simulated, moment)
    simulated.publish("deposits", 7)
    simulated.consumer("--queue", "deposits", app=APP)
    simulated.until(lambda: killed and simulated.empty("deposits"))
    assert killed[0].status == -signal.SIGKILL
    assert database.execute("SELECT number FROM entries") == [(7,)], "the event has its effect exactly once"


def test_a_dead_letter_that_once_skips_after_a_requeue_is_not_dead_any_more(simulated: SimulatedStage) -> None:
    kill_first_at(simulated, "answer to commit")
    (event,) = simulated.publish("charges", 7)
    simulated.consumer("--queue", "charges", app=APP)
    simulated.until(lambda: simulated.dead("charges"))
    assert event_status("charges", event).state == "dead"
    simulated.broker.sweep_dead("charges", lambda letter: SweepAction.REQUEUE)
    simulated.until(lambda: simulated.empty("charges"))
    assert event_status("charges", event).state == "unknown"


def test_the_attempts_of_an_ordered_event_are_counted_across_consumers(simulated: SimulatedStage) -> None:
    publish(simulated, "ordered", "a", {"do": "fail for long"})
    for _ in range(2):
        consumer = simulated.consumer("--queue", "ordered", app=APP)
        time.sleep(5)
        assert simulated.stop(consumer) == 0
        stored_event = simulated.broker.find("ordered", simulated.broker.peek("ordered", 1)[0].id)
        assert stored_event.state == "delayed"
        time.sleep(stored_event.due)
    assert [effect["attempt"] for effect in simulated.effects("begin")] == [1, 2], "the next consumer counts on"


def test_retries_that_fill_a_declared_prefetch_do_not_block_other_keys(simulated: SimulatedStage) -> None:
    for key in "ab":
        publish(simulated, "ordered", key, {"do": "fail for long", "n": key})
    publish(simulated, "ordered", "c", {"n": "c"})
    simulated.consumer("--queue", "ordered", app=APP)
    time.sleep(10)
    assert simulated.ns() == ["c"], "it does not wait for the backoff of other keys"


def test_a_redelivered_event_keeps_the_order_of_its_key(simulated: SimulatedStage) -> None:
    publish(simulated, "ordered", "a", {"do": "sleep", "n": 0}, {"n": 1})
    first = simulated.consumer("--queue", "ordered", app=APP)
    simulated.until(lambda: simulated.ns("begin"))
    first.kill()
    simulated.consumer("--queue", "ordered", app=APP)
    time.sleep(10)
    assert simulated.ns("begin") == [0, 0], "the follower waits although a thread is free"


def test_no_more_events_run_at_a_time_than_the_limit_allows(simulated: SimulatedStage) -> None:
    simulated.publish("limited", *({"do": "sleep", "n": n} for n in range(4)))
    simulated.consumer("--queue", "limited", app=APP)
    time.sleep(10)
    assert sorted(simulated.ns("begin")) == [0, 1], "limit=2 holds although there are four threads"


def test_the_first_crash_of_a_suspect_with_its_consumer_is_counted(simulated: SimulatedStage) -> None:
    (bad,) = simulated.publish("plain", {"do": "sleep", "n": 1}, headers={h.CRASHES: 1})
    first = simulated.consumer("--queue", "plain")
    simulated.until(lambda: simulated.ns("begin"))
    first.kill()
    simulated.consumer("--queue", "plain")
    time.sleep(10)
    assert simulated.ns("begin") == [1], "it does not run more often than max_crashes allows"
    assert simulated.reasons("plain").keys() == {bad}


@pytest.mark.medium
def test_the_kill_of_an_overdue_event_waits_for_the_time_limit_of_its_neighbour(simulated: SimulatedStage) -> None:
    simulated.publish("timed_threads", {"do": "sleep", "n": "neighbour"}, headers={h.TIMEOUT: 100})
    simulated.publish("timed_threads", {"do": "swallow", "n": "late"})
    simulated.consumer("--queue", "timed_threads", "--kill-after", "2")
    simulated.until(lambda: len(simulated.ns("begin")) == 2)
    (executor,) = {effect["pid"] for effect in simulated.effects("begin")}
    time.sleep(20)
    assert simulated.alive(executor)
    assert simulated.ns("begin").count("neighbour") == 1
    time.sleep(85)
    assert not simulated.alive(executor)


def test_a_given_grace_period_holds_for_a_task_of_celery(simulated: SimulatedStage, monkeypatch) -> None:
    from tests.apps.celery_tasks import work

    monkeypatch.setenv("POSTROOM_CELERY", "tests.apps.celery_tasks:app")
    consumer = simulated.consumer("--all", "--grace", "2", app="tests.apps.celery_tasks")
    work.delay(do="sleep", n=1)
    simulated.until(lambda: simulated.ns("begin"))
    consumer.terminate()
    time.sleep(2 + 1)
    assert consumer.poll() == 0, "the consumer exits when its grace period ends"


def test_a_slot_runs_if_its_consumer_dies_between_the_claim_and_the_publish(simulated: SimulatedStage) -> None:
    claimed, publish_now = [], simulated.broker.publish

    def die_once(queue, messages, *rest) -> None:
        if queue == "report" and not claimed:
            claimed.extend(message.id for message in messages)
            os.kill(os.getpid(), signal.SIGKILL)
        publish_now(queue, messages, *rest)

    simulated.broker.publish = die_once
    first = simulated.consumer("--queue", "report", app=APP)
    assert first.wait(70) == -signal.SIGKILL
    simulated.consumer("--queue", "report", app=APP)
    time.sleep(50)
    assert simulated.ns() == claimed, "another consumer publishes the slot, with the same id"


def test_the_parts_of_a_failed_batch_start_with_a_clean_context(simulated: SimulatedStage) -> None:
    simulated.publish("batches", "bad", "ada")
    simulated.consumer("--queue", "batches", app="tests.apps.contexts")
    simulated.until(lambda: len(simulated.effects("found")) >= 3)  # the batch and its halves
    assert {effect["user"] for effect in simulated.effects("found")} == {"nobody"}
