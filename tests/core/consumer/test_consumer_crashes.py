"""Events that kill their executor, and the neighbours that must not suffer for it."""

import signal
import sqlite3
import time

import pytest

from postroom.base.wire import headers as h
from testbed.waiting import TIMEOUT
from tests.core.consumer.simulated import SimulatedStage, under_both_commands
from tests.core.consumer.stage import Stage, children, kill


@pytest.mark.medium
@pytest.mark.parametrize(
    ("do", "how"),
    [
        ("segfault", "was killed by signal SIGSEGV"),
        ("os._exit", "exited with status 4"),
        ("kill", "was killed by signal SIGKILL (out of memory?)"),
    ],
)
def test_an_event_that_crashes_alone_is_blamed_and_buried(stage: Stage, do: str, how: str) -> None:
    (bad,) = stage.publish("plain", {"do": do, "n": "bad"})
    stage.publish("plain", *({"n": n} for n in range(100)))
    stage.consumer("--queue", "plain")
    stage.until(lambda: stage.dead("plain") and stage.empty("plain"))
    (letter,) = stage.dead("plain")
    assert letter.id == bad
    assert letter.headers[h.REASON] == f"it killed 2 executors; the last {how}"
    assert letter.headers[h.CRASHES] == 2
    assert h.number(letter.headers, h.GENERATION) < 40, "it is looked at every 2 s, and not all the time"
    assert stage.ns("begin").count("bad") == 2
    assert sorted(stage.ns()) == list(range(100))


@pytest.mark.medium
@pytest.mark.parametrize("queue", ["threads", "tasks"])
@under_both_commands
def test_a_segfault_buries_only_the_event_that_caused_it(simulated: SimulatedStage, queue: str) -> None:
    simulated.publish(queue, *({"do": "gate", "n": n} for n in range(3)))
    (bad,) = simulated.publish(queue, {"do": "segfault", "n": "bad"})
    simulated.publish(queue, *({"n": n} for n in range(3, 60)))
    simulated.consumer("--queue", queue)
    simulated.until(lambda: "another is started" in simulated.log())
    assert set(simulated.ns("begin")[:4]) == {0, 1, 2, "bad"}
    simulated.open_gate()
    simulated.until(lambda: simulated.dead(queue) and simulated.empty(queue))
    assert simulated.reasons(queue).keys() == {bad}
    assert sorted(set(simulated.ns())) == list(range(60))
    assert simulated.ns("begin").count("bad") == 3, "only its two runs alone count"
    # Only those that were in hand beside it may have run twice.
    assert len(simulated.ns()) <= 63


@pytest.mark.medium
def test_a_killed_executor_is_replaced_and_its_neighbours_lose_nothing(stage: Stage) -> None:
    consumer = stage.consumer("--queue", "threads")
    stage.publish("threads", *({"do": "gate", "n": n} for n in range(4)), *({"n": n} for n in range(4, 30)))
    stage.until(lambda: len(stage.ns("begin")) == 4)
    (executor,) = children(consumer.pid)
    kill(executor)
    stage.open_gate()
    stage.until(lambda: len(set(stage.ns())) == 30 and stage.empty("threads"))
    assert stage.dead("threads") == []
    assert stage.stop(consumer) == 0


@pytest.mark.slow
def test_events_that_arrive_while_an_executor_is_replaced_are_kept(stage: Stage) -> None:
    """Not given back, only to come again at once, and again: the broker's file would always change then."""
    consumer = stage.consumer("--queue", "slow_start", app="tests.apps.slow_start")
    stage.until(lambda: len(children(consumer.pid)) == 1 and stage.broker.figures("slow_start").consumers)
    file = sqlite3.connect(stage.folder / "postroom.db")
    quiet = False
    for turn in range(5):  # the executor may be ready before there was time to look
        kill(children(consumer.pid)[0])
        stage.until(lambda: stage.log(consumer).count("another is started") > turn)  # noqa: B023
        stage.publish("slow_start", {"n": turn, "do": "gate", "gate": f"gate-{turn}"})
        stage.until(lambda: stage.broker.figures("slow_start").in_hand == 1)
        while not quiet and len(stage.ns("begin")) == turn:
            before = file.execute("PRAGMA data_version").fetchone()
            time.sleep(0.05)
            unchanged = file.execute("PRAGMA data_version").fetchone() == before
            quiet = unchanged and len(stage.ns("begin")) == turn
        stage.open_gate(f"gate-{turn}")
        stage.until(lambda: stage.empty("slow_start") and len(children(consumer.pid)) == 1)
        if quiet:
            break
    file.close()
    assert quiet


@pytest.mark.slow
def test_a_marked_event_waits_quietly_for_the_quarantine(stage: Stage) -> None:
    (bad,) = stage.publish("slow_start", {"do": "segfault"})
    stage.consumer("--queue", "slow_start", app="tests.apps.slow_start")
    stage.until(lambda: stage.dead("slow_start"))
    (letter,) = stage.dead("slow_start")
    assert letter.id == bad
    assert h.number(letter.headers, h.GENERATION) < 40, "it is looked at every 2 s, and not all the time"


@pytest.mark.medium
@under_both_commands
def test_an_event_whose_host_dies_twice_is_marked_and_runs_alone(simulated: SimulatedStage) -> None:
    """The killer takes the whole consumer with it: it is marked at its third coming, and counted when it does it
    again. The innocent that were in the same hand are never counted."""
    (bad,) = simulated.publish("plain", {"do": "kill all", "n": "bad"})
    simulated.publish("plain", *({"n": n} for n in range(20)))
    lives = 0
    while not simulated.dead("plain"):
        lives += 1
        assert lives < 9, simulated.log()
        consumer = simulated.consumer("--queue", "plain")
        simulated.until(lambda: consumer.poll() is not None or simulated.dead("plain"))  # noqa: B023
    simulated.until(lambda: simulated.empty("plain"))
    assert simulated.reasons("plain") == {bad: "it killed 2 executors; the last ended together with its consumer"}
    assert set(simulated.ns()) == set(range(20))
    assert simulated.ns("begin").count("bad") == 4
    assert simulated.stop(consumer) == 0


@pytest.mark.medium
@under_both_commands
def test_a_suspect_is_named_before_it_takes_the_consumer_down(simulated: SimulatedStage) -> None:
    (bad,) = simulated.publish("plain", {"do": "kill all"})
    for _ in range(3):
        consumer = simulated.consumer("--queue", "plain")
        simulated.until(lambda: consumer.poll() is not None)  # noqa: B023
    assert f"plain {bad} is suspected of causing a crash, because " in simulated.log(consumer)
    assert "It now runs alone" in simulated.log(consumer)


@pytest.mark.medium
@under_both_commands
def test_harmless_events_are_not_buried_when_their_host_dies(simulated: SimulatedStage) -> None:
    simulated.publish("threads", *({"do": "gate", "n": n} for n in range(4)))
    for _ in range(4):
        consumer = simulated.consumer("--queue", "threads")
        begun = len(simulated.effects("begin"))
        simulated.until(lambda: len(simulated.effects("begin")) > begun)  # noqa: B023
        for pid in [consumer.pid, *simulated.children(consumer.pid)]:
            kill(pid)
        consumer.wait()
    alone = simulated.ns("begin")[-1]
    simulated.open_gate()
    consumer = simulated.consumer("--queue", "threads")
    simulated.until(
        lambda: (set(simulated.ns()) == {0, 1, 2, 3} or simulated.dead("threads")) and simulated.empty("threads")
    )
    # One of them runs alone when its consumer is killed for the third and fourth time: only that one is counted.
    assert len(simulated.dead("threads")) <= 1
    assert set(simulated.ns()) | {alone} == {0, 1, 2, 3}
    assert simulated.stop(consumer) == 0


@pytest.mark.medium
def test_an_executor_that_dies_without_an_event_is_restarted_with_backoff(simulated: SimulatedStage) -> None:
    consumer = simulated.consumer("--queue", "brittle", app="tests.apps.brittle")
    simulated.until(lambda: len(simulated.effects("start")) >= 21)
    starts = [effect["at"] for effect in simulated.effects("start")]
    assert starts[20] - starts[0] > 7, "the backoff is half a second on average"
    (simulated.folder / "mended").touch()
    simulated.publish("brittle", {"n": 1})
    simulated.until(lambda: simulated.ns() == [1] and simulated.empty("brittle"))
    consumer.send_signal(signal.SIGTERM)
    assert consumer.wait(TIMEOUT) == 0


@pytest.mark.medium
def test_a_queue_that_a_reload_has_removed_gets_its_events_back(stage: Stage) -> None:
    """They run in the old executor, which is killed. Nobody in this consumer works on their queue any more."""
    app = stage.folder / "shrinks.py"
    with_both = """
from postroom import assign_queue
from tests.apps.acts import act

assign_queue("stays")(act)
assign_queue("goes", concurrency=2)(act)
"""
    app.write_text(with_both)
    consumer = stage.consumer("--all", app="shrinks", PYTHONPATH=f"{stage.folder}:src:.")
    stage.publish("goes", {"do": "gate", "n": 0}, {"do": "gate", "n": 1})
    stage.until(lambda: len(stage.ns("begin")) == 2)
    app.write_text(with_both.replace('assign_queue("goes", concurrency=2)(act)', ""))
    consumer.send_signal(signal.SIGHUP)
    stage.until(lambda: "loaded the new code" in stage.log(consumer))
    kill(stage.effects("begin")[0]["pid"])
    stage.until(lambda: stage.broker.figures("goes").ready == 2)
    assert stage.stop(consumer) == 0


TAKE_AND_DIE = """
import os
from postroom.brokers.connect import connect
from tests.brokers.conformance.consumer import Consumer

Consumer(connect(os.environ["POSTROOM_BROKER"])).take("plain", 1)
os._exit(0)
"""


@pytest.mark.slow
@pytest.mark.parametrize("anywhere", ["sqlite", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)], indirect=True)
def test_a_suspect_that_comes_back_without_having_started_is_not_blamed(anywhere: Stage) -> None:
    stage = anywhere
    stage.publish("plain", {"n": 1}, headers={h.CRASHES: 1})  # one more crash would bury it
    assert stage.start("-c", TAKE_AND_DIE).wait(TIMEOUT) == 0
    stage.consumer("--queue", "plain")
    stage.until(lambda: stage.ns() or stage.dead("plain"))
    assert (stage.ns(), stage.dead("plain")) == ([1], [])


@pytest.mark.medium
@pytest.mark.parametrize(
    ("anywhere", "flags"),
    [
        ("sqlite", ()),
        ("sqlite", ("--in-process",)),
        pytest.param("postgresql", ("--in-process",), marks=pytest.mark.postgres),
        pytest.param("rabbitmq", (), marks=pytest.mark.rabbitmq),
    ],
    indirect=["anywhere"],
    ids=["sqlite-executor", "sqlite-in process", "postgresql-in process", "rabbitmq-executor"],
)
def test_a_suspect_whose_consumer_dies_while_it_runs_is_blamed(anywhere: Stage, flags: tuple[str, ...]) -> None:
    stage = anywhere
    (bad,) = stage.publish("plain", {"do": "gate", "n": 1}, headers={h.CRASHES: 1})
    first = stage.consumer("--queue", "plain", *flags)
    stage.until(lambda: stage.ns("begin"))
    first.kill()
    first.wait()
    stage.consumer("--queue", "plain", *flags)
    stage.until(lambda: stage.dead("plain"))
    assert stage.reasons("plain") == {bad: "it killed 2 executors; the last ended together with its consumer"}
    assert stage.ns("begin") == [1]


def test_a_crash_in_a_recycled_executor_is_counted_and_logged(simulated: SimulatedStage) -> None:
    """The event outlasts the start of the next executor, so its own has been told to stop when it crashes."""
    (bad,) = simulated.publish("once_each", {"do": "kill later", "n": "bad"})
    simulated.publish("once_each", {"n": "good"})
    simulated.consumer("--queue", "once_each", app="tests.apps.pooled")
    simulated.until(lambda: simulated.empty("once_each") or simulated.ns("begin").count("bad") > 1)
    assert (simulated.ns("begin"), simulated.ns()) == (["bad", "good"], ["good"])
    assert simulated.reasons("once_each").keys() == {bad}
    assert simulated.dead("once_each")[0].headers[h.CRASHES] == 1
    assert simulated.log().count("was killed by signal SIGKILL (out of memory?), so another is started") == 1
