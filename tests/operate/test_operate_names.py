"""An event's name in log lines, commands, alerts and metrics."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from postroom.base.policy.checks import CheckState
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.brokers.session import Delivery
from postroom.core.consumer.recording.metrics import Metrics
from postroom.core.consumer.recording.metrics_records import MAX_NAMES, OTHER_NAMES
from postroom.core.history.store import store_of
from postroom.operate.health import prometheus
from postroom.operate.health.metrics import MetricsReader
from postroom.operate.health.problems import ProblemFinder
from testbed.waiting import TIMEOUT
from tests.core.consumer.stage import Stage


@pytest.fixture
def stage(tmp_path: Path) -> Iterator[Stage]:
    own_stage = Stage(tmp_path, f"sqlite:///{tmp_path}/postroom.db")
    yield own_stage
    own_stage.end()


def command(stage: Stage, *words: str) -> str:
    process = stage.fork("-m", "postroom", *words)
    assert process.wait(TIMEOUT) == 0, stage.log(process)
    return stage.log(process)


@pytest.mark.slow
def test_a_name_follows_its_event(stage: Stage) -> None:
    (good,) = stage.publish("plain", {"n": 1}, headers={h.NAME: "shop.mail"})
    (dead, _) = stage.publish("plain", {"do": "bury"}, {"do": "bury"}, headers={h.NAME: "shop.mail"})
    stage.publish("plain", {"do": "bury"}, headers={h.NAME: "shop.export"})
    stage.publish("plain", {"do": "bury"})
    assert f"{good} (shop.mail)" in command(stage, "peek", "plain")
    consumer = stage.consumer("--queue", "plain")
    stage.until(lambda: len(stage.dead("plain")) == 4 and stage.empty("plain"))
    stage.until(lambda: store_of(stage.broker).find(id=good))
    assert stage.stop(consumer) == 0
    assert f"plain {dead} (shop.mail) is a dead letter" in stage.log(consumer)
    assert f"postroom dead show plain {dead}\n" in stage.log(consumer)

    history = MetricsReader(stage.broker)
    try:
        assert history.wait(TIMEOUT)
        metrics = prometheus.prometheus_text(stage.broker, history, ProblemFinder(stage.broker))
        assert [each.name for each in store_of(stage.broker).find(id=good)] == ["shop.mail"]
    finally:
        history.close()
    assert 'postroom_named_attempts_total{queue="plain",name="shop.mail",outcome="consumed"} 1\n' in metrics
    assert 'postroom_named_attempts_total{queue="plain",name="shop.mail",outcome="buried"} 2\n' in metrics
    assert 'name=""' not in metrics

    (dead,) = [each for each in ProblemFinder(stage.broker).find() if each.state is CheckState.DEAD_LETTERS]
    assert "4 dead letters" in dead.what
    assert "By job: 2 of shop.mail, 1 of shop.export." in dead.what

    groups = [json.loads(line) for line in command(stage, "dead", "--json").splitlines()]
    assert {each["latest"]["name"]: each["count"] for each in groups} == {"shop.mail": 2, "shop.export": 1, "": 1}
    assert command(stage, "dead", "requeue", "--name", "shop.m*").startswith("2 dead letters")
    assert [h.name_of(each.headers) for each in stage.broker.peek("plain", 9)] == ["shop.mail"] * 2


def test_names_beyond_the_limit_are_counted_together() -> None:
    metrics = Metrics()
    for number in range(MAX_NAMES + 5):
        metrics.consumed([Delivery("plain", Message("1", b"1", {h.NAME: f"n{number}"}, 0.0), 0, None)], 0.1)
    record = metrics.take_counts()
    assert record is not None
    assert len(record.named["plain"]) == MAX_NAMES + 1
    assert record.named["plain"][OTHER_NAMES].consumed == 5
