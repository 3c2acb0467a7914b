"""A worker for all queues names the queues whose jobs nobody runs."""

import time
from contextlib import closing

import pytest

from postroom.base.wire.message import Message, new_id
from postroom.brokers.connect import connect
from postroom.core.consumer.reporting.unserved_queues import CHECK_INTERVAL
from postroom.core.queues.ownership import claim_queues
from testbed.waiting import TIMEOUT
from tests.project import Project, eventually

WARNING = "jobs wait in {}, which has no worker"


def publish(project: Project, queue: str) -> None:
    with closing(connect(project.broker)) as broker:
        broker.publish(queue, [Message(new_id(), b"{}", {}, time.time())], 0, TIMEOUT)


@pytest.mark.slow
def test_an_unknown_queue_is_named_once_unless_it_is_foreign(simulated):
    claim_queues(simulated.broker, ["foreign"], ["blog"])
    simulated.fork("-m", "postroom", "worker", "--app", "tests.apps.one_off")
    simulated.fork("-m", "postroom", "worker", "--app", "tests.apps.one_off", "--queue", "plain")
    time.sleep(CHECK_INTERVAL / 2)
    simulated.publish("forgotten", {})
    simulated.publish("foreign", {})
    time.sleep(2 * CHECK_INTERVAL)
    assert WARNING.format("forgotten") in simulated.log()
    assert simulated.log().count("which has no worker") == 1


@pytest.mark.slow
def test_a_queue_is_named_only_without_its_worker(project: Project, request: pytest.FixtureRequest) -> None:
    if project.broker.startswith("amqp"):
        project.environment["POSTROOM_MANAGEMENT"] = request.getfixturevalue("rabbit_node").management_url
    source = "import shop, postroom, time\n@postroom.job(concurrency=1)\ndef welcome() -> None: time.sleep(600)"
    (project.folder / "mails.py").write_text(source)
    for _ in range(50):
        publish(project, "welcome")
    other_worker = project.start("worker", "--app", "mails", "--grace", "0")
    try:
        eventually(lambda: project.broker_figures("welcome").consumers > 0, other_worker)
        assert "welcome" not in project.command("worker", "--until-empty").err
        assert project.broker_figures("welcome").ready
    finally:
        other_worker.terminate()
        other_worker.communicate(timeout=TIMEOUT)
    assert WARNING.format("welcome") in project.command("worker", "--until-empty").err


@pytest.mark.slow
@pytest.mark.parametrize("mode", [[], ["--in-process"]], ids=["executors", "in-process"])
def test_until_empty_does_not_say_that_nothing_is_ready(local: Project, mode: list[str]) -> None:
    assert "nothing is ready or running" in local.command("worker", "--until-empty", *mode).err
    publish(local, "forgotten")
    result = local.command("worker", "--until-empty", *mode)
    assert result.status == 0, result
    assert result.err.count(WARNING.format("forgotten")) == 1
    assert "jobs still wait in forgotten" in result.err
    assert "nothing is ready" not in result.err
