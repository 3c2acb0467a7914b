"""After an outage of RabbitMQ, a worker forwards the outbox before it takes jobs."""

import sqlite3
import time
from contextlib import closing

import pytest

from testbed.proxy import Proxy
from testbed.waiting import TIMEOUT
from tests.core.consumer.simulated import on_simulated_rabbitmq, under_worker
from tests.core.consumer.stage import Stage

APP = "tests.apps.trials"

ENQUEUE = """
from tests.apps.trials import plain

for call in ("replaced", "cancelled", "kept"):
    plain.with_options(job_id=call).enqueue(call)
"""

COMMIT_AND_DIE = """
import os

from postroom.extend import relay_of_process
from tests.apps.trials import Session, plain

relay_of_process().pause(10)
with Session.begin() as session:
    plain.with_options(job_id="replaced", replace=True).enqueue("replacement")
    plain.cancel("cancelled", connection=session)
os._exit(0)
"""


@pytest.fixture
def stage(tmp_path, rabbit_vhost, monkeypatch):
    monkeypatch.setenv("TRIALS_DATABASE", f"sqlite:///{tmp_path}/shop.db?timeout=60")
    stage = Stage(tmp_path, rabbit_vhost)
    stage.command = "worker"
    stage.broker.declare("plain")
    stage.broker.purge("plain")
    yield stage
    stage.end()


def run(stage, source):
    assert stage.start("-c", source).wait(TIMEOUT) == 0, stage.log()


def calls(stage):
    path = stage.folder / "calls"
    return sorted(path.read_text().split()[::2]) if path.exists() else []


def is_outbox_empty(stage):
    with closing(sqlite3.connect(stage.folder / "shop.db", timeout=TIMEOUT)) as database:
        return database.execute("SELECT count(*) FROM postroom_outbox").fetchone() == (0,)


@pytest.mark.slow
@pytest.mark.rabbitmq
@pytest.mark.parametrize("flags", [(), ("--in-process",)])
@pytest.mark.parametrize("starts_in_outage", [False, True])
def test_what_was_committed_during_an_outage_wins_over_the_old_jobs(stage, rabbit_node, flags, starts_in_outage):
    with closing(Proxy(rabbit_node.port)) as proxy:
        url = proxy.through(stage.url)
        if starts_in_outage:
            proxy.redirect(None)
        worker = stage.consumer("--queue", "plain", *flags, app=APP, POSTROOM_BROKER=url)
        if not starts_in_outage:
            stage.until(lambda: stage.broker.figures("plain").consumers)
            proxy.redirect(None)
        stage.until(lambda: "keeps trying again" in stage.log(worker))
        run(stage, ENQUEUE)
        run(stage, COMMIT_AND_DIE)
        proxy.redirect(rabbit_node.port)
        stage.until(lambda: {"kept", "replacement"} <= set(calls(stage)) and is_outbox_empty(stage))
        assert calls(stage) == ["kept", "replacement"]


@on_simulated_rabbitmq
@under_worker
@pytest.mark.parametrize(
    ("seconds", "problem", "warning"),
    [(10, "", ""), (0, "the database is down", "the database is down"), (1000, "", "that is taking too long")],
    ids=["slow", "failing", "hanging"],
)
def test_jobs_wait_for_the_outbox_for_at_most_30_seconds(simulated, monkeypatch, seconds, problem, warning):
    def drain_outboxes(queues):
        time.sleep(seconds)
        return problem

    monkeypatch.setattr("postroom.core.relay.until_empty.drain_outboxes", drain_outboxes)
    simulated.publish("plain", {"n": "before"})
    simulated.consumer("--queue", "plain")
    simulated.until(simulated.ns, 5)
    simulated.rabbitmq.disconnect_workers()
    cut_at = time.monotonic()
    simulated.publish("plain", {"n": "after"})
    simulated.until(lambda: "after" in simulated.ns(), 40)
    assert time.monotonic() - cut_at == pytest.approx(31 if warning else seconds + 1, abs=1)
    assert (f"could not empty the outbox within 30 s: {warning}" in simulated.log()) is bool(warning)
