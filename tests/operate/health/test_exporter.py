"""A scrape is answered in time, and counters exist before their first increment."""

import asyncio
import threading
import time
from contextlib import closing

import msgspec
import pytest
from celery import Celery

from postroom import job
from postroom.base.wire.message import Message, new_id
from postroom.brokers.connect import connect
from postroom.celery.extension import CeleryExtension
from postroom.core.consumer.recording.metrics_records import METRICS, Counts, MetricsRecord, Outcomes
from postroom.core.runtime import runtime
from postroom.operate.health import exporter
from postroom.operate.health.exporter import Exporter
from postroom.operate.health.metrics import MetricsReader
from postroom.operate.health.problems import ProblemFinder
from postroom.operate.health.prometheus import format_broker_up, prometheus_text
from testbed.waiting import TIMEOUT


@pytest.fixture
def broker(tmp_path):
    previous = runtime.swap(runtime.current().copy())
    with closing(connect(f"sqlite:///{tmp_path}/postroom.db")) as broker:
        yield broker
    runtime.swap(previous)


def test_a_slow_collection_is_distinguished_from_a_silent_broker(broker, monkeypatch):
    answers, may_finish, calls = threading.Event(), threading.Semaphore(0), []
    monkeypatch.setattr(exporter, "SCRAPE_TIMEOUT", 0.1)
    monkeypatch.setattr(broker, "delayed", lambda: answers.wait(TIMEOUT))

    def collect():
        calls.append(None)
        may_finish.acquire(timeout=TIMEOUT)
        return f"{format_broker_up(up=True)}complete"

    scrape = Exporter(broker, collect).scrape

    async def until(text):
        async with asyncio.timeout(TIMEOUT):
            while text not in await scrape():
                pass

    async def play():
        for text in await asyncio.gather(scrape(), scrape()):
            assert "\npostroom_broker_up 0\n" in text
        answers.set()
        await until("cannot-check")
        assert len(calls) == 1
        may_finish.release()
        await until("complete")
        await until("complete")  # the second collection hangs
        answers.clear()
        await until("\npostroom_broker_up 0\n")

    try:
        asyncio.run(play())
    finally:
        answers.set()
        may_finish.release()


def test_counters_begin_at_zero(broker, monkeypatch):
    @job(queue="reports")
    def weekly() -> None: ...

    app = Celery(set_as_current=False)
    app.conf.task_routes = {"shop.export": {"queue": "exports"}}
    app.task(name="shop.export", shared=False)(weekly)
    runtime.current().extensions.install(extension := CeleryExtension(app))
    extension.declare("celery.exports")
    named = {"reports": {"yesterday": Outcomes(buried=1)}}
    record = MetricsRecord("host", 1, time.time() // 86400 * 86400 - 0.001, {"reports": Counts(buried=1)}, named)
    broker.publish(METRICS, [Message(new_id(), msgspec.json.encode(record), {}, record.at)], 0, TIMEOUT)
    broker.publish(METRICS, [Message(new_id(), b"null", {}, time.time())], 0, TIMEOUT)
    with closing(MetricsReader(broker)) as history:
        assert history.wait(TIMEOUT)
        text = prometheus_text(broker, history, ProblemFinder(broker))
        monkeypatch.setattr(history, "wait", lambda _: False)
        assert "attempts_total" not in prometheus_text(broker, history, ProblemFinder(broker)), "unknown is not zero"
    assert 'postroom_attempts_total{queue="celery.exports",outcome="buried"} 0\n' in text
    for queue, name in (("reports", "weekly"), ("reports", "yesterday"), ("celery.exports", "shop.export")):
        assert f'postroom_named_attempts_total{{queue="{queue}",name="{name}",outcome="buried"}} 0\n' in text
