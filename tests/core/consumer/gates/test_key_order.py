"""An event blocks later events with the same key until it ends. Other keys are not affected."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from testbed.waiting import TIMEOUT
from tests.core.consumer.gates.ordered_events import publish
from tests.core.consumer.simulated import SimulatedStage
from tests.core.consumer.stage import Stage, children, kill

APP = "tests.apps.ordered"
QUEUES = ("ordered", "ordered_threads")


on_sqlite = pytest.mark.parametrize("stage", ["sqlite"], indirect=True)


@pytest.fixture(params=["sqlite", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)])
def stage(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Stage]:
    """A stage on each broker, its queues empty."""
    if request.param == "sqlite":
        url = f"sqlite:///{tmp_path}/postroom.db"
    else:
        url = request.getfixturevalue("rabbit_node").url
    stage = Stage(tmp_path, url)
    for queue in QUEUES:
        stage.broker.declare(queue, keys=True)
        stage.broker.purge(queue)
        stage.broker.purge_dead(queue)
    yield stage
    stage.end()


def ends(stage: Stage, key: str) -> list[int]:
    """The numbers of the key's events that ended, in that order; each is named KEY-NUMBER."""
    return [int(n.partition("-")[2]) for n in stage.ns() if n.startswith(f"{key}-")]


@pytest.mark.slow
def test_keys_run_concurrently_and_each_keeps_its_order(stage: Stage) -> None:
    for number in range(30):
        for key in "abcdefgh":
            publish(stage, "ordered_threads", key, {"n": f"{key}-{number}"})
    consumers = [stage.consumer("--queue", "ordered_threads", app=APP) for _ in range(2)]
    stage.until(lambda: len(stage.ns()) == 240 and stage.empty("ordered_threads"))
    for key in "abcdefgh":
        assert ends(stage, key) == list(range(30))
    threads = {(effect["pid"], effect["thread"]) for effect in stage.effects("begin")}
    assert len(threads) > 1
    assert [stage.stop(consumer) for consumer in consumers] == [0, 0]


@pytest.mark.medium
def test_followers_wait_and_other_keys_go_on(stage: Stage) -> None:
    attempts = {"fail at first": 2, "snooze": 2, "fail": 3, "bury": 1, "drop": 1}
    for do in attempts:
        publish(stage, "ordered", do, {"n": f"{do}-0", "do": do}, {"n": f"{do}-1"}, {"n": f"{do}-2"})
    publish(stage, "ordered", "b", {"n": "b-0"}, {"n": "b-1"})
    consumer = stage.consumer("--queue", "ordered", app=APP)
    stage.until(lambda: {"b-1", *(f"{do}-2" for do in attempts)} <= set(stage.ns()) and stage.empty("ordered"))
    assert ends(stage, "b") == [0, 1]
    begun = stage.ns("begin")
    for do, times in attempts.items():
        assert ends(stage, do) == ([0, 1, 2] if do in ("fail at first", "snooze") else [1, 2])
        assert begun.count(f"{do}-0") == times
        assert begun.index(f"{do}-1") > max(place for place, n in enumerate(begun) if n == f"{do}-0")
    assert len(stage.dead("ordered")) == 2
    assert stage.stop(consumer) == 0


@pytest.mark.medium
def test_while_a_key_is_retried_other_keys_go_on(stage: Stage) -> None:
    publish(stage, "ordered", "a", {"n": "a-0", "do": "snooze for long"}, {"n": "a-1"})
    stage.consumer("--queue", "ordered", app=APP)
    stage.until(lambda: "a-0" in stage.ns("begin"))
    publish(stage, "ordered", "b", *({"n": f"b-{n}"} for n in range(20)))
    stage.until(lambda: ends(stage, "b") == list(range(20)))
    assert ends(stage, "a") == []


@pytest.mark.slow
def test_an_event_that_kills_its_executor_holds_its_key_until_it_is_buried(stage: Stage) -> None:
    (bad,) = publish(stage, "ordered", "a", {"n": "a-0", "do": "segfault"})
    publish(stage, "ordered", "a", {"n": "a-1"})
    publish(stage, "ordered", "b", {"n": "b-0"}, {"n": "b-1"})
    consumer = stage.consumer("--queue", "ordered", app=APP)
    stage.until(lambda: len(stage.ns()) == 3 and stage.empty("ordered"))
    assert "it killed 2 executors" in stage.reasons("ordered")[bad]
    assert ends(stage, "b") == [0, 1]
    begun = stage.ns("begin")
    assert begun.count("a-0") == 2
    assert begun.index("a-1") > max(place for place, n in enumerate(begun) if n == "a-0")
    assert stage.stop(consumer) == 0


def test_all_running_keys_keep_their_order_when_their_executor_dies(simulated: SimulatedStage) -> None:
    """Which of them did it is not known: each runs alone, and every key keeps its order."""
    for key in "abcd":
        publish(simulated, "ordered_threads", key, {"n": f"{key}-0", "do": "gate"}, {"n": f"{key}-1"})
    consumer = simulated.consumer("--queue", "ordered_threads", app=APP)
    simulated.until(lambda: len(simulated.ns("begin")) == 4)
    for pid in {effect["pid"] for effect in simulated.effects("begin")}:
        kill(pid)
    simulated.open_gate()
    simulated.until(lambda: len(simulated.ns()) == 8 and simulated.empty("ordered_threads"))
    for key in "abcd":
        assert ends(simulated, key) == [0, 1]
    assert simulated.dead("ordered_threads") == []
    assert simulated.stop(consumer) == 0


@pytest.mark.medium
def test_a_consumer_that_dies_leaves_the_order_to_the_next(stage: Stage) -> None:
    for key in "ab":
        publish(stage, "ordered", key, {"n": f"{key}-0", "do": "gate"}, *({"n": f"{key}-{n}"} for n in range(1, 20)))
    consumer = stage.consumer("--queue", "ordered", app=APP)
    stage.until(lambda: stage.ns("begin"))
    heir = stage.consumer("--queue", "ordered", app=APP)
    for pid in [consumer.pid, *children(consumer.pid)]:
        kill(pid)
    stage.open_gate()
    stage.until(lambda: len(stage.ns()) == 40 and stage.empty("ordered"))
    for key in "ab":
        assert ends(stage, key) == list(range(20))
    assert stage.stop(heir) == 0


@pytest.mark.slow
def test_events_that_a_shutdown_returns_keep_their_order(stage: Stage) -> None:
    publish(stage, "ordered", "a", {"n": "a-0", "do": "gate"}, *({"n": f"a-{n}"} for n in range(1, 10)))
    publish(stage, "ordered", "b", {"n": "b-0", "do": "snooze for long"}, {"n": "b-1"})
    consumer = stage.consumer("--queue", "ordered", app=APP)
    stage.until(lambda: {"a-0", "b-0"} <= set(stage.ns("begin")))
    consumer.terminate()
    heir = stage.consumer("--queue", "ordered", app=APP)
    stage.open_gate()
    assert consumer.wait(TIMEOUT) == 0
    stage.until(lambda: ends(stage, "a") == list(range(10)))
    assert stage.stop(heir) == 0
    left = stage.broker.figures("ordered")
    assert (left.ready, left.delayed) == ((1, 1) if stage.broker.keeps_lines else (2, None))


@pytest.mark.slow
@on_sqlite
def test_the_next_consumer_knows_the_attempts_of_an_event_that_is_retried_in_place(stage: Stage) -> None:
    """RabbitMQ cannot count these in their place."""
    (bad, _) = publish(stage, "ordered", "a", {"n": "a-0", "do": "fail for long"}, {"n": "a-1"})
    for _ in range(2):
        consumer = stage.consumer("--queue", "ordered", app=APP)
        stage.until(lambda: "runs again in" in stage.log(consumer))  # noqa: B023
        assert stage.stop(consumer) == 0
        assert stage.broker.make_due("ordered", lambda _: True) == 1
    stage.consumer("--queue", "ordered", app=APP)
    stage.until(lambda: stage.ns() == ["a-1"] and stage.empty("ordered"))
    assert [effect["attempt"] for effect in stage.effects("begin")] == [1, 2, 3, 1]
    assert list(stage.reasons("ordered")) == [bad]


@pytest.mark.medium
def test_a_pause_and_a_resume_keep_the_order(stage: Stage) -> None:
    publish(stage, "ordered", "a", {"n": "a-0", "do": "gate"}, *({"n": f"a-{n}"} for n in range(1, 10)))
    consumer = stage.consumer("--queue", "ordered", app=APP)
    stage.until(lambda: "a-0" in stage.ns("begin"))
    stage.broker.pause("ordered")
    stage.until(lambda: "ordered is paused" in stage.log())
    stage.open_gate()
    stage.until(lambda: "a-0" in stage.ns())
    stage.broker.resume("ordered")
    stage.until(lambda: ends(stage, "a") == list(range(10)))
    assert stage.stop(consumer) == 0


def test_an_in_process_consumer_keeps_the_order(simulated: SimulatedStage) -> None:
    publish(simulated, "ordered", "a", {"n": "a-0", "do": "fail at first"}, {"n": "a-1"})
    publish(simulated, "ordered", "b", {"n": "b-0"}, {"n": "b-1"})
    consumer = simulated.consumer("--queue", "ordered", "--in-process", app=APP)
    simulated.until(lambda: len(simulated.ns()) == 4 and simulated.empty("ordered"))
    assert (ends(simulated, "a"), ends(simulated, "b")) == ([0, 1], [0, 1])
    assert simulated.stop(consumer) == 0


@pytest.mark.slow
@on_sqlite
def test_an_event_whose_host_dies_with_it_is_counted_and_its_followers_wait(stage: Stage) -> None:
    """Not on RabbitMQ, where no note can be made of it in its place: there it runs alone, again and again."""
    (bad,) = publish(stage, "ordered", "a", {"n": "a-0", "do": "kill all"})
    publish(stage, "ordered", "a", {"n": "a-1"})
    publish(stage, "ordered", "b", {"n": "b-0"}, {"n": "b-1"})
    lives = 0
    while not stage.dead("ordered"):
        lives += 1
        assert lives < 9, stage.log()
        consumer = stage.consumer("--queue", "ordered", app=APP)
        stage.until(lambda: consumer.poll() is not None or stage.dead("ordered"))  # noqa: B023
    stage.until(lambda: stage.empty("ordered"))
    assert stage.reasons("ordered") == {bad: "it killed 2 executors; the last ended together with its consumer"}
    assert stage.ns("begin").count("a-0") == 4
    assert (ends(stage, "a"), ends(stage, "b")) == ([1], [0, 1])
    assert stage.stop(consumer) == 0


@pytest.mark.slow
def test_followers_go_on_when_an_event_is_cancelled_that_waits_for_its_retry(stage: Stage) -> None:
    (first, *_) = publish(stage, "ordered", "a", {"n": "a-0", "do": "snooze for long"}, {"n": "a-1"}, {"n": "a-2"})
    consumer = stage.consumer("--queue", "ordered", app=APP)
    stage.until(lambda: "runs again in" in stage.log(consumer))
    assert stage.broker.cancel("ordered", first, running=True)
    stage.until(lambda: stage.ns() == ["a-1", "a-2"] and stage.empty("ordered"))


@pytest.mark.medium
def test_an_event_is_cancelled_that_waits_for_another_of_its_key(stage: Stage) -> None:
    events = publish(stage, "ordered_threads", "a", {"n": "a-0", "do": "gate"}, *({"n": f"a-{n}"} for n in (1, 2, 3)))
    stage.consumer("--queue", "ordered_threads", app=APP)
    stage.until(lambda: stage.ns("begin"))
    assert stage.broker.cancel("ordered_threads", events[2], running=False).answer is not False
    stage.open_gate()
    stage.until(lambda: "a-3" in stage.ns() and stage.empty("ordered_threads"))
    assert ends(stage, "a") == [0, 1, 3]


def test_a_retry_in_place_waits_as_long_as_it_says(simulated: SimulatedStage) -> None:
    simulated.broker.declare("ordered", keys=True)
    publish(simulated, "ordered", "a", {"do": "snooze for long", "seconds": 900})
    simulated.consumer("--queue", "ordered", app=APP)
    simulated.until(lambda: "runs again in" in simulated.log())
    assert "runs again in 15 minutes" in simulated.log()
