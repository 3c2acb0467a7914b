"""What ``doctor`` and a consumer's start say about a Celery application."""

import pytest

from testbed.waiting import PATIENCE
from tests.core.consumer.stage import ROOT

from .caller import calling
from .published import record

SOURCE = ROOT / "src"
TROUBLED = """
from celery import Celery, bootsteps, signals
from celery.worker.control import control_command
from kombu import Exchange, Queue
from kombu.common import Broadcast

app = Celery(broker="redis://:secret@old", backend="cache+memory://")
app.conf.update(worker_pool="gevent", worker_prefetch_multiplier=1, worker_send_task_events=True)
app.conf.task_queues = [Queue("celery"), Broadcast("all"), Queue("odd", Exchange("odd", "headers"))]

class Liveness(bootsteps.StartStopStep): ...
app.steps["worker"].add(Liveness)

@signals.heartbeat_sent.connect
def touch(**_): ...

@control_command()
def reload_models(state): ...

@app.task(Request="troubled:Request", priority=0)
def length(redis):
    return redis.llen("celery")
"""


@pytest.fixture
def caller(tmp_path):
    with calling(tmp_path, f"sqlite:///{tmp_path}/postroom.db") as its:
        yield its


def test_a_plain_application_has_no_findings_but_a_forgotten_queue(caller):
    record.apply_async(["a"], queue="first-named-here")
    doctor = caller.command("doctor")
    assert doctor.wait(PATIENCE) == 1
    assert [line[:2] for line in caller.log(doctor).splitlines() if " celery: " in line] == ["ok"]
    assert "process_queue -Q first-named-here" in caller.log(doctor)


def test_the_length_from_a_channels_client_is_not_reported(caller):
    code = """
from celery import Celery

app = Celery(broker="postroom://")

@app.task
def length():
    client = app.broker_connection().channel().client
    return client.llen("celery")
"""
    (caller.folder / "counting.py").write_text(code)
    environment = {"POSTROOM_CELERY": "counting:app", "PYTHONPATH": f"{SOURCE}:{caller.folder}"}
    doctor = caller.start("-m", "postroom", "doctor", **environment)
    doctor.wait(PATIENCE)
    assert "the application has 1 task" in caller.log(doctor)
    assert "from Redis" not in caller.log(doctor)


def test_what_cannot_work_is_reported(caller):
    (caller.folder / "troubled.py").write_text(TROUBLED)
    environment = {"POSTROOM_CELERY": "troubled:app", "PYTHONPATH": f"{SOURCE}:{caller.folder}"}
    doctor = caller.start("-m", "postroom", "doctor", **environment)
    consumer = caller.start("-m", "postroom", "process_queue", "--queue", "celery.celery", **environment)
    assert doctor.wait(PATIENCE) == 1
    serious = ("broker_url is redis://", "Liveness", "reload_models", "custom Request", "greenlets", "queue all")
    for words in (*serious, "type headers", "heartbeat_sent", "Flower", "from Redis", "worker_prefetch_multiplier"):
        assert words in caller.log(doctor)
    assert "without task_default_priority" in caller.log(doctor)
    caller.until(lambda: all(words in caller.log(consumer) for words in serious))
    assert "secret" not in caller.log()
