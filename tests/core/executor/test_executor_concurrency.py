"""Concurrency: threads, tasks, executors, consumers."""

import pytest

from tests.core.consumer.simulated import SimulatedStage
from tests.core.consumer.stage import Stage, children


@pytest.mark.medium
@pytest.mark.parametrize("queue", ["threads", "tasks"])
def test_four_events_run_at_once(stage: Stage, queue: str) -> None:
    stage.publish(queue, *({"do": "gate", "n": n} for n in range(4)), *({"n": n} for n in range(4, 40)))
    consumer = stage.consumer("--queue", queue)
    stage.until(lambda: set(stage.ns("begin")) == {0, 1, 2, 3})
    stage.open_gate()
    stage.until(lambda: len(stage.ns()) == 40 and stage.empty(queue))
    assert stage.stop(consumer) == 0


@pytest.mark.medium
def test_events_run_in_both_processes(stage: Stage) -> None:
    stage.publish("two", {"do": "gate", "n": 0}, {"do": "gate", "n": 1})
    consumer = stage.consumer("--queue", "two")
    stage.until(lambda: len(stage.ns("begin")) == 2)
    assert {e["pid"] for e in stage.effects("begin")} == set(children(consumer.pid))
    stage.open_gate()
    stage.until(lambda: stage.empty("two"))


def test_small_queues_share_an_executor(simulated: SimulatedStage) -> None:
    simulated.publish("plain", {"do": "gate", "n": 0})
    simulated.publish("other", {"do": "gate", "n": 1})
    consumer = simulated.consumer("--queue", "plain", "--queue", "other")
    simulated.until(lambda: len(simulated.ns("begin")) == 2)
    assert len({e["pid"] for e in simulated.effects("begin")}) == 1
    simulated.open_gate()
    simulated.until(lambda: simulated.empty("plain") and simulated.empty("other"))
    assert simulated.stop(consumer) == 0
    assert len(simulated.effects("start")) == len(simulated.effects("stop")) == 1


@pytest.mark.slow
def test_slow_events_spread_over_two_consumers(stage: Stage) -> None:
    """None waits in one consumer's hand while the other is idle: neither at first, nor when fast ones turn slow."""
    first = stage.consumer("--queue", "plain")
    stage.publish("plain", *({"n": n} for n in range(300)))
    stage.until(lambda: len(stage.ns()) == 300)
    stage.publish("plain", *({"do": "gate", "n": n, "gate": f"gate-{n}"} for n in range(4)))
    stage.until(lambda: 0 in stage.ns("begin")[300:])
    second = stage.consumer("--queue", "plain")
    stage.until(lambda: 1 in stage.ns("begin")[300:])
    stage.open_gate("gate-0")
    stage.open_gate("gate-1")
    stage.until(lambda: {2, 3} <= set(stage.ns("begin")[300:]))
    assert len({e["pid"] for e in stage.effects("begin")[300:]}) == 2
    stage.open_gate("gate-2")
    stage.open_gate("gate-3")
    stage.until(lambda: stage.empty("plain"))
    assert stage.stop(first) == stage.stop(second) == 0
    assert len(stage.ns()) == 304


@pytest.mark.medium
def test_two_slow_events_go_to_two_new_consumers(stage: Stage) -> None:
    consumers = [stage.consumer("--queue", "other") for _ in range(2)]
    stage.until(lambda: stage.broker.figures("other").consumers == 2)
    stage.publish("other", *({"do": "gate", "n": n} for n in range(2)))
    stage.until(lambda: len(stage.ns("begin")) == 2)
    stage.open_gate()
    assert [stage.stop(each) for each in consumers] == [0, 0]


def test_a_pause_gives_back_what_waits(simulated: SimulatedStage) -> None:
    simulated.publish("plain", *({"do": "wait", "seconds": 0.05, "n": n} for n in range(10)))
    simulated.consumer("--queue", "plain")
    simulated.until(lambda: simulated.empty("plain"))
    simulated.publish("plain", {"do": "gate", "n": "gate"}, *({"n": n} for n in range(10, 25)))
    simulated.until(lambda: "gate" in simulated.ns("begin"))
    simulated.broker.pause("plain")
    simulated.until(lambda: simulated.broker.figures("plain").ready == 15)
    simulated.open_gate()
    simulated.until(lambda: simulated.broker.figures("plain").in_hand == 0)
    assert simulated.broker.figures("plain").ready == 15
    simulated.broker.resume("plain")
    simulated.until(lambda: simulated.empty("plain"))
    assert [n for n in simulated.ns() if n != "gate"] == list(range(25))


@pytest.mark.slow  # tests/core/consumer/processes/test_executor_process.py has its short form
def test_a_slow_event_stays_in_hand_however_many_pass_it(stage: Stage) -> None:
    """The scoreboard has room for 32,768 events. No later event may take the place of one that still runs."""
    stage.publish("threads", {"do": "gate", "n": "slow"})
    consumer = stage.consumer("--queue", "threads")
    stage.until(lambda: "slow" in stage.ns("begin"))
    stage.publish("threads", *({} for _ in range(33_000)))
    stage.until(lambda: stage.broker.figures("threads").ready == 0)
    stage.until(lambda: stage.broker.figures("threads").in_hand in (0, 1))
    assert stage.broker.figures("threads").in_hand == 1
    stage.open_gate()
    stage.until(lambda: stage.empty("threads"))
    assert stage.stop(consumer) == 0
