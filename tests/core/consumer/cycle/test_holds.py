"""``Retry(hold=True)`` in real consumers."""

import pytest

from postroom.base.policy.checks import CheckThresholds
from postroom.base.wire import headers as h
from postroom.operate.health.listing import list_queues_in_broker
from postroom.operate.health.queue_state import judge_queue, status_without_problem
from testbed.waiting import TIMEOUT

APP = "tests.apps.refused"
HOUR = 3600

on_sqlite_and_rabbitmq = pytest.mark.parametrize(
    "anywhere", ["sqlite", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)], indirect=True
)
"""A consumer treats PostgreSQL's holds as SQLite's, and the conformance suite compares the two."""


def start(stage, queue, *flags):
    return stage.consumer(f"--queue={queue}", *flags, app=APP)


def events(*numbers, **fields):
    return [{"n": number, **fields} for number in numbers]


def seconds_between_first_starts(stage):
    first, second, *_ = stage.effects("begin")
    return second["at"] - first["at"]


@pytest.mark.parametrize(
    ("anywhere", "queue"),
    [
        pytest.param("sqlite", "plain", marks=pytest.mark.medium),
        pytest.param("postgresql", "limited", marks=[pytest.mark.postgres, pytest.mark.slow]),
        pytest.param("rabbitmq", "limited", marks=pytest.mark.rabbitmq),
    ],
    indirect=["anywhere"],
)
def test_a_queue_waits_for_the_hold_of_a_last_attempt_and_then_goes_on(anywhere, queue):
    stage = anywhere
    stage.publish(queue, *events(0, 1, 2, 3, after=0.7, max_attempts=1))
    consumer = start(stage, queue, "--until-empty")
    stage.until(lambda: consumer.poll() is not None)
    assert consumer.poll() == 0, stage.log()
    assert len(stage.ns()) == 3
    assert len(stage.dead(queue)) == 1
    assert seconds_between_first_starts(stage) > 0.69
    assert f"{queue} is held for" in stage.log()
    assert "postroom resume" not in stage.log()


@pytest.mark.slow
@pytest.mark.parametrize("queue", ["plain", "limited"])
@on_sqlite_and_rabbitmq
def test_the_hold_of_a_queue_is_not_a_problem_and_outlives_its_consumer_until_a_resume(anywhere, queue):
    stage = anywhere
    stage.publish(queue, *events(0, 1, 2, 3, after=HOUR))
    first = start(stage, queue)
    stage.until(lambda: "is held for" in stage.log(first) and stage.broker.figures(queue).ready == 3)
    (listed,) = list_queues_in_broker(stage.broker, [queue], starting=[queue]).queues
    assert HOUR - 300 < listed.held_for <= HOUR + 1
    assert judge_queue(listed, CheckThresholds()) == []
    assert "Retry holds the queue" in status_without_problem(listed, CheckThresholds()).what
    if stage.broker.keeps_lines:
        assert stage.fork("-m", "postroom", "queues", "--app", APP, queue).wait(TIMEOUT) == 0
        assert "HELD BY A RETRY FOR" in stage.log()
    assert stage.stop(first) == 0
    assert len(stage.ns("begin")) == 1
    if not stage.broker.keeps_lines:
        return
    second = start(stage, queue)
    stage.until(lambda: "is held for" in stage.log(second))
    assert stage.ns("begin") == [0]
    stage.broker.resume(queue)
    stage.until(lambda: sorted(stage.ns()) == [1, 2, 3])


@pytest.mark.slow
@pytest.mark.parametrize(("queue", "header"), [("by_key", h.LIMIT_KEY), ("ordered", h.KEY)])
@on_sqlite_and_rabbitmq
def test_a_key_waits_for_its_hold_and_other_keys_do_not(anywhere, queue, header):
    stage = anywhere
    stage.publish(queue, {"n": 0, "after": 3, "max_attempts": 1}, *events(1, 2), headers={header: "held"})
    start(stage, queue)
    stage.until(lambda: stage.dead(queue))
    stage.publish(queue, *events(3), headers={header: "held"})
    stage.publish(queue, *events(4), headers={header: "free"})
    stage.until(lambda: len(stage.ns()) == 4)
    refused, free, *held = stage.effects("begin")
    assert free["n"] == 4
    assert held[0]["at"] - refused["at"] > 2.9
    if queue == "ordered":
        assert stage.ns() == [4, 1, 2, 3]


@pytest.mark.slow
@pytest.mark.parametrize(
    "anywhere", ["sqlite", pytest.param("postgresql", marks=pytest.mark.postgres)], indirect=True
)
def test_a_held_key_is_not_a_stall_and_outlives_its_consumer(anywhere):
    """On RabbitMQ the consumer keeps the hold."""
    stage = anywhere
    stage.publish("by_key", *events(0, 1, 2, after=HOUR), headers={h.LIMIT_KEY: "held"})
    first = start(stage, "by_key")
    stage.until(lambda: stage.broker.figures("by_key").delayed)
    assert stage.stop(first) == 0
    start(stage, "by_key")

    def is_seen_as_empty():
        (listed,) = list_queues_in_broker(stage.broker, ["by_key"]).queues
        return any(report.emptied is not None for report in listed.reports) and not judge_queue(
            listed, CheckThresholds()
        )

    stage.until(is_seen_as_empty)
    assert stage.ns("begin") == [0]


@pytest.mark.slow
@on_sqlite_and_rabbitmq
def test_events_that_were_sent_ahead_are_recalled(anywhere):
    stage = anywhere
    stage.publish("plain", *events(*range(300)), {"n": "refused", "after": HOUR}, {"n": "slow", "seconds": 1})
    stage.publish("plain", *events(*["held"] * 50))
    consumer = start(stage, "plain")
    stage.until(lambda: "is held for" in stage.log(consumer) and stage.broker.figures("plain").ready >= 50)
    assert stage.stop(consumer) == 0
    assert "held" not in stage.ns("begin")
