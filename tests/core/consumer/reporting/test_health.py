"""A consumer can be watched from its first moment to its last."""

import json
import os
import socket

import pytest

from testbed.rabbit import free_ports
from testbed.waiting import TIMEOUT
from tests import forked
from tests.core.consumer.reporting.health_client import status
from tests.core.consumer.stage import ROOT, Stage


@pytest.mark.medium
def test_a_consumer_is_healthy_but_not_ready_during_the_import_and_while_the_broker_is_away(stage: Stage) -> None:
    (port,) = free_ports(1)
    (stage.folder / "gated.py").write_text("from tests.apps.acts import gate\ngate({})\nimport tests.apps.shapes\n")
    with socket.socket() as away:
        away.bind(("127.0.0.1", 0))  # it refuses connections
        url, path = f"amqp://127.0.0.1:{away.getsockname()[1]}", f"{ROOT}/src:{ROOT}:{stage.folder}"
        flags = "--app", "gated", "--queue", "plain", "--health", str(port)
        consumer = stage.start("-m", "postroom", "process_queue", *flags, POSTROOM_BROKER=url, PYTHONPATH=path)
        stage.until(lambda: status(port) == 200)
        assert status(port, "/readyz") == 503
        stage.open_gate()
        stage.until(lambda: "connect" in stage.log())
        assert status(port) == 200
        assert status(port, "/readyz") == 503
        assert stage.stop(consumer) == 0


def test_healthz_answers_with_in_process(stage: Stage) -> None:
    (port,) = free_ports(1)
    stage.broker.declare("plain")
    consumer = stage.consumer("--queue", "plain", "--in-process", "--health", str(port))
    stage.until(lambda: status(port) == 200 and stage.broker.figures("plain").consumers == 1)
    stage.until(lambda: status(port, "/readyz") == 200)
    assert stage.stop(consumer) == 0


@pytest.mark.slow
def test_a_draining_consumer_is_healthy_and_its_job_is_listed(anywhere: Stage) -> None:
    stage, (port,) = anywhere, free_ports(1)
    stage.broker.declare("plain")
    stage.broker.purge("plain")
    (event,) = stage.publish("plain", {"do": "gate"})
    old = stage.consumer("--queue", "plain", "--grace", "3600", "--health", str(port))
    stage.until(lambda: stage.ns("begin"))
    assert status(port, "/readyz") == 200
    old.terminate()
    stage.until(lambda: "stopping" in stage.log(old))
    assert status(port) == 200
    assert status(port, "/readyz") == 503

    def running() -> list[tuple[str, bool]]:
        done = forked.run(["-m", "postroom", "running", "plain", "--json", "--broker", stage.url], ROOT, os.environ)
        return [(row["event"], row["stopping"]) for row in map(json.loads, done.stdout.splitlines())]

    stage.until(lambda: running() == [(event, True)])
    new = stage.consumer("--queue", "plain")
    stage.until(lambda: "consuming" in stage.log(new))
    stage.until(lambda: running() == [(event, True)])
    stage.open_gate()
    assert (old.wait(TIMEOUT), stage.stop(new)) == (0, 0)


FAILING_LIFESPAN = """
from pathlib import Path
from postroom import job, lifespan

@lifespan
def model():
    yield Path(__file__).with_name("model").read_text()

@job
def predict(): ...

@job(thread_safe=False)
def draw(): ...
"""


@pytest.mark.slow
def test_a_worker_is_not_ready_while_its_lifespan_fails(stage: Stage) -> None:
    (port,) = free_ports(1)
    (stage.folder / "failing.py").write_text(FAILING_LIFESPAN)
    flags = "--app", "failing", "--broker", stage.url, "--health", str(port)
    worker = stage.start("-m", "postroom", "worker", *flags, PYTHONPATH=f"{ROOT}/src:{stage.folder}")
    stage.until(lambda: "cannot start" in stage.log())
    assert (status(port), status(port, "/readyz")) == (200, 503)
    (stage.folder / "model").touch()
    stage.until(lambda: status(port, "/readyz") == 200)
    assert stage.stop(worker) == 0
