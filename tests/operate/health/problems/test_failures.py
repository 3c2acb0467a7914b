"""Problems outlive their consumers and name their culprits, on the simulated machine."""

import re
import time

import pytest

from postroom.base.policy.checks import CheckState, CheckThresholds, Level
from postroom.base.problem import Problem
from postroom.base.wire import headers as h
from postroom.operate.health.listing import list_queues_in_broker
from postroom.operate.health.problems import ProblemFinder
from tests.core.consumer.simulated import SimulatedStage


def problems(stage: SimulatedStage, queue: str = "plain", stuck: float = 5.0) -> dict[CheckState, Problem]:
    finder = ProblemFinder(stage.broker, lambda _: CheckThresholds(stuck=stuck, dead=1000))
    return {problem.state: problem for problem in finder.find_in_queues(list_queues_in_broker(stage.broker, [queue]))}


def test_failures_outlive_their_consumer_until_an_event_succeeds(simulated: SimulatedStage) -> None:
    consumer = simulated.consumer("--queue", "plain")
    simulated.publish("plain", *[{"do": "fail", "text": "secret"}] * 3, headers={h.NAME: "charge"})
    simulated.until(lambda: len(simulated.dead("plain")) == 3)
    simulated.stop(consumer)
    assert b"secret" not in simulated.broker.newest("metrics.stream").message.body
    consumer = simulated.consumer("--queue", "plain")
    time.sleep(10)
    assert problems(simulated)[CheckState.FAILING].common == (("name", "charge"),)
    simulated.publish("plain", {})
    simulated.until(lambda: not problems(simulated))
    simulated.stop(consumer)
    assert list(problems(simulated)) == [CheckState.NO_CONSUMERS]


def test_expired_events_are_a_problem_until_one_succeeds(simulated: SimulatedStage) -> None:
    consumer = simulated.consumer("--queue", "plain")
    simulated.publish("plain", {}, {}, headers={h.DEADLINE: time.time() - 1})
    simulated.publish("plain", {"do": "drop"})
    simulated.until(lambda: simulated.empty("plain"))
    assert problems(simulated)[CheckState.DROPPED].count == 2
    simulated.stop(consumer)
    time.sleep(600)
    assert problems(simulated)[CheckState.DROPPED].count == 2
    simulated.consumer("--queue", "plain")
    simulated.publish("plain", {})
    simulated.until(lambda: not problems(simulated))


def test_a_stuck_queue_names_what_occupies_its_pool(simulated: SimulatedStage) -> None:
    simulated.consumer("--queue", "plain", "--queue", "threads", "--processes", "1", "--threads", "2")
    simulated.publish("threads", {"do": "sleep"}, {"do": "sleep"})
    simulated.until(lambda: len(simulated.ns("begin")) == 2)
    simulated.publish("plain", *[{}] * 30)
    time.sleep(15)
    stuck = problems(simulated)[CheckState.STUCK]
    assert "The workers are busy with 2 jobs of the queue threads" in stuck.what
    assert (stuck.common, stuck.remedy) == ((("occupied_by", "threads"),), "postroom running threads")


def test_a_backlog_names_its_job_and_a_burst_that_has_ended(simulated: SimulatedStage) -> None:
    simulated.consumer("--queue", "plain")
    simulated.publish("plain", *[{"do": "wait", "seconds": 1}] * 300, headers={h.NAME: "import_row"})
    time.sleep(20)
    description = problems(simulated)[CheckState.BACKLOG_BURST].what
    assert "which ended 20 seconds ago. 200 of 200 sampled jobs are import_row" in description
    assert "runs 1 job at a time, as declared. Raise concurrency= or processes= in assign_queue," in description
    simulated.publish("plain", {})
    assert re.search(r"about \S+ arrived", problems(simulated)[CheckState.BACKLOG_BURST].what)


@pytest.mark.medium
def test_a_step_that_every_flow_catches_is_a_problem_among_many_successes(simulated: SimulatedStage) -> None:
    simulated.consumer("--all", app="tests.apps.refunds")
    simulated.publish("orders", *[False] * 8)
    time.sleep(80)
    problem = problems(simulated, "orders")[CheckState.OFTEN_FAILING]
    assert problem.what.startswith("The step book has failed in 8 of the last 8 flows")
    simulated.publish("orders", *[True] * 4)
    time.sleep(80)
    assert not problems(simulated, "orders")


@pytest.mark.slow
def test_a_steady_backlog_does_not_become_a_burst_by_a_restart(simulated: SimulatedStage) -> None:
    consumer = simulated.consumer("--queue", "plain")
    simulated.publish("plain", *[{"do": "wait", "seconds": 2}] * 250)
    time.sleep(400)
    assert list(problems(simulated)) == [CheckState.BACKLOG_STEADY]
    simulated.stop(consumer)
    simulated.consumer("--queue", "plain")
    time.sleep(20)
    assert list(problems(simulated)) == [CheckState.BACKLOG_STEADY]


def test_expired_events_name_a_slowdown(simulated: SimulatedStage) -> None:
    simulated.consumer("--queue", "plain")
    simulated.publish("plain", *[{"do": "wait", "seconds": 0.1}] * 12)
    time.sleep(130)
    simulated.publish("plain", *[{"do": "wait", "seconds": 2}] * 30, headers={h.DEADLINE: time.time() + 30})
    time.sleep(80)
    assert "slower than before. A job now takes 2 seconds" in problems(simulated)[CheckState.DROPPED].what


@pytest.mark.medium
def test_an_occupied_pool_is_shown_before_the_queue_is_stuck(simulated: SimulatedStage) -> None:
    simulated.consumer("--queue", "plain", "--queue", "threads", "--processes", "1", "--threads", "2")
    simulated.publish("plain", *[{}] * 100)  # so that it prefetches many
    simulated.until(lambda: simulated.empty("plain"))
    simulated.publish("threads", *[{"do": "wait", "seconds": 200}] * 2)
    simulated.until(lambda: len(simulated.ns("begin")) == 102)
    simulated.publish("plain", *[{}] * 5)
    time.sleep(70)
    (problem,) = problems(simulated, stuck=180.0).values()
    assert (problem.state, problem.common) == (CheckState.LONG_RUNNING, (("occupied_by", "threads"),))
    assert "The workers are busy with 2 jobs of the queue threads" in problem.what


def test_a_few_failures_in_a_row_among_successes_are_no_outage(simulated: SimulatedStage) -> None:
    simulated.consumer("--queue", "plain")
    simulated.publish("plain", *[{}, {"do": "fail"}] * 8)
    simulated.until(lambda: len(simulated.dead("plain")) == 8)
    assert list(problems(simulated)) == [CheckState.OFTEN_FAILING]
    time.sleep(15)
    assert list(problems(simulated)) == [CheckState.FAILING]


@pytest.mark.medium
@pytest.mark.parametrize("name", ["", "postmark"])
def test_an_outage_is_a_problem_with_the_words_of_the_service(simulated, name):
    """An outage of one name is shown although other events succeed. One of the whole queue holds it."""
    for _ in range(2):
        simulated.consumer("--queue", "plain")
    simulated.publish("plain", {})
    simulated.until(lambda: simulated.ns("end"))
    (simulated.folder / "outage").write_text(str(time.time()))
    simulated.publish("plain", {"do": "outage", "hold": not name}, headers={h.NAME: name} if name else None)
    time.sleep(3)
    assert not problems(simulated, stuck=180), "it may be a rate limit"
    for seconds, level in ((20, Level.WARNING), (200, Level.CRITICAL)):
        time.sleep(seconds)
        if name:
            simulated.publish("plain", {})
            time.sleep(0.5)
        (problem,) = problems(simulated, stuck=180).values()
        assert (problem.state, problem.level, problem.error) == (CheckState.RETRYING, level, "Daily limit exceeded")
        assert name in problem.what
    ((_, waiting),) = simulated.broker.peek_delayed("plain", 1)
    assert h.number(waiting.headers, h.ATTEMPTS) == 0
    assert time.time() - h.moment(waiting.headers, h.FIRST_FAILED) > 220
    (simulated.folder / "outage").unlink()
    simulated.until(lambda: not problems(simulated, stuck=180), 130 if name else 10)


def deliver(stage: SimulatedStage, queue: str, customers: list[str], *, is_down: bool = False) -> None:
    """Runs a job for each of these customers in turn."""
    header = {"limited": h.LIMIT_KEY, "fair": h.FAIR_KEY, "ordered": h.KEY}[queue]
    for customer in customers:
        stage.publish(queue, {"customer": customer, "is_down": is_down}, headers={header: customer})
        stage.until(lambda: stage.empty(queue))


@pytest.mark.medium
@pytest.mark.parametrize("queue", ["limited", "fair", "ordered"])
def test_the_failures_of_one_key_only_warn_until_another_key_fails(simulated: SimulatedStage, queue: str) -> None:
    consumers = [simulated.consumer("--queue", queue, app="tests.apps.webhooks_by_customer") for _ in range(2)]
    deliver(simulated, queue, ["ada", "bob"])
    deliver(simulated, queue, ["umbrella"] * 4, is_down=True)
    problem = problems(simulated, queue)[CheckState.FAILING]
    assert problem.level is Level.WARNING
    noun = "key" if queue == "ordered" else "tenant"
    assert problem.private.startswith(f"{noun.title()} umbrella has only failing jobs.")
    assert problem.what.startswith(f"One {noun} has only failing jobs.")
    assert "umbrella" not in problem.sentence()

    for consumer in consumers:
        simulated.stop(consumer)
        assert b"umbrella" not in simulated.broker.newest("metrics.stream").message.body
    simulated.consumer("--queue", queue, app="tests.apps.webhooks_by_customer")
    time.sleep(10)
    assert problems(simulated, queue)[CheckState.FAILING].level is Level.WARNING

    deliver(simulated, queue, ["ada", *["umbrella"] * 4], is_down=True)
    problem = problems(simulated, queue)[CheckState.FAILING]
    assert (problem.level, problem.private) == (Level.CRITICAL, "")


@pytest.mark.medium
def test_successes_before_a_restart_show_that_only_one_key_fails(simulated: SimulatedStage) -> None:
    consumer = simulated.consumer("--queue", "limited", app="tests.apps.webhooks_by_customer")
    deliver(simulated, "limited", ["ada"])
    simulated.stop(consumer)
    simulated.consumer("--queue", "limited", app="tests.apps.webhooks_by_customer")
    deliver(simulated, "limited", ["umbrella"] * 3, is_down=True)
    assert problems(simulated, "limited")[CheckState.FAILING].level is Level.WARNING


@pytest.mark.medium
def test_frequent_failures_say_that_they_belong_to_one_key(simulated: SimulatedStage) -> None:
    simulated.consumer("--queue", "limited", app="tests.apps.webhooks_by_customer")
    for _ in range(8):
        deliver(simulated, "limited", ["umbrella"], is_down=True)
        deliver(simulated, "limited", ["ada"])
    problem = problems(simulated, "limited")[CheckState.OFTEN_FAILING]
    assert "One tenant has all the failures" in problem.what
    assert "Tenant umbrella has all the failures" in problem.private
    deliver(simulated, "limited", ["bob"], is_down=True)
    assert "has all the failures" not in problems(simulated, "limited")[CheckState.OFTEN_FAILING].sentence(
        private=True
    )
