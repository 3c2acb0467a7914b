"""A task whose consumer has only lost its connection is not declared lost."""

import random
import time
from contextlib import closing
from urllib.parse import urlsplit

import pytest

from postroom.base.wire.headers import STARTED
from postroom.core.consumer.recoveries.orphans import LOST_AFTER, STREAM
from testbed.proxy import Proxy
from tests import long_runs
from tests.celery.shop import Shop
from tests.celery.simulated_tasks import QUEUE, Tasks

SUCCESS = ["begin", "SUCCESS", "callback"]


def orphan(simulated, tasks, **event):
    """Starts the task "a" in a consumer, which it returns, and disconnects that until another holds the task."""
    tasks.linked("a", **event).delay()
    first = tasks.consumer()
    simulated.until(lambda: simulated.ns("begin"))
    tasks.consumer()
    simulated.broker.cut("node-0")
    simulated.until(lambda: "may still run" in simulated.log())
    return first


@pytest.mark.parametrize("task", ["work", "late"])
def test_a_task_may_run_on_for_long_and_holds_up_no_other(simulated, task):
    tasks = Tasks(simulated)
    orphan(simulated, tasks, task=tasks.app.tasks[task], do="wait", seconds=4 * LOST_AFTER)
    tasks.linked("b").delay()
    simulated.until(lambda: tasks.story("b") == SUCCESS, 3)
    time.sleep(LOST_AFTER - 10)
    simulated.broker.mend("node-0")
    tasks.finish(4 * LOST_AFTER)
    assert (tasks.story("a"), simulated.dead(QUEUE)) == (SUCCESS, [])


@pytest.mark.medium
@pytest.mark.parametrize(("then", "error"), [("fail", "ValueError"), ("kill", "WorkerLostError")])
def test_a_failed_orphan_is_buried_once_and_its_error_stays_out_of_the_stream(simulated, then, error):
    tasks = Tasks(simulated)
    orphan(simulated, tasks, do="wait", seconds=20, then=then, text="ada@example.com")
    simulated.broker.mend("node-0")
    tasks.finish(30)
    assert (tasks.story("a"), [letter.id for letter in simulated.dead(QUEUE)]) == (["begin", error, "errback"], ["a"])
    assert b"ada@" not in simulated.broker.newest(STREAM).message.body


@pytest.mark.medium
def test_a_consumer_that_stops_leaves_the_outcome_for_a_later_one(simulated):
    tasks = Tasks(simulated)
    tasks.linked("a", do="wait", seconds=20).set(ignore_result=True).delay()
    first = tasks.consumer()
    simulated.until(lambda: simulated.ns("begin"))
    first.terminate()
    simulated.broker.cut("node-0")
    time.sleep(10)
    simulated.broker.mend("node-0")
    assert first.wait(30) == 0
    time.sleep(2 * LOST_AFTER)
    tasks.consumer()
    tasks.finish(10)
    assert (simulated.ns("callback"), simulated.ns("errback"), simulated.dead(QUEUE)) == (["a"], [], [])


def test_a_killed_task_without_acks_late_does_not_start_again(simulated):
    tasks = Tasks(simulated)
    tasks.linked("a", do="wait", seconds=1, then="kill").delay()
    tasks.consumer()
    simulated.until(lambda: simulated.ns("errback") or len(simulated.ns("begin")) > 1)
    assert tasks.story("a") == ["begin", "WorkerLostError", "errback"]


def test_a_consumer_that_holds_an_orphan_is_not_shown_as_idle(simulated):
    orphan(simulated, Tasks(simulated), do="wait", seconds=1000)
    command = simulated.start("-m", "postroom", "running", QUEUE)
    assert command.wait(30) == 0
    assert "holds 1 task that a disconnected worker may still be running" in simulated.log(command)


@pytest.mark.medium
def test_an_orphan_counts_as_lost_when_its_reports_end(simulated):
    tasks = Tasks(simulated)
    first = orphan(simulated, tasks, do="wait", seconds=1000)
    simulated.broker.mend("node-0")
    time.sleep(30)
    first.kill()
    time.sleep(LOST_AFTER - 15)
    assert tasks.story("a") == ["begin"]
    tasks.finish(20)
    assert tasks.story("a") == ["begin", "WorkerLostError", "errback"]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(long_runs.size(2, 12)))
def test_outages_lose_and_repeat_no_task(simulated, seed):
    tasks, chance = Tasks(simulated), random.Random(seed)
    ids = [f"t{number}" for number in range(150)]
    for n in ids:  # without a stored result, only the reports show that a task has ended
        event = {"do": "wait", "seconds": chance.choice([0] * 12 + [0.01, 0.5, 15])}
        tasks.module.work.apply_async(kwargs=event, task_id=n, ignore_result=True)
    for _ in range(3):
        tasks.consumer()
    for begun in sorted(chance.sample(range(1, len(ids)), 4)):
        simulated.until(lambda begun=begun: len(simulated.ns("begin")) >= begun, 300)
        simulated.broker.cut(node := f"node-{chance.randrange(3)}")
        time.sleep(chance.choice([1, 8, 12]))
        simulated.broker.mend(node)
    tasks.finish(300)
    assert (sorted(simulated.ns("begin")), simulated.reasons(QUEUE)) == (sorted(ids), {})


@pytest.mark.slow
@pytest.mark.parametrize(
    "project",
    [pytest.param("postgresql", marks=pytest.mark.postgres), pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)],
    indirect=True,
)
def test_on_a_server_an_orphan_finishes_or_is_terminated_or_crashes(project):
    shop = Shop(
        project,
        """
        @app.task(bind=True)
        def block(self):
            record("started", self.request.id)
            wait_for("open")
            if self.request.id == "crashes":
                os._exit(7)
        """,
    )
    shop.python("""
        for name in "finishes", "terminated", "crashes":
            block.apply_async(task_id=name, link=note.si("callback", name), link_error=note.si("errback", name))
    """)
    with closing(Proxy(urlsplit(project.broker).port)) as proxy:
        shop.environment["POSTROOM_BROKER"] = proxy.through(project.broker)
        with shop.worker("--all", "-c", "3"):
            shop.until(lambda: len(shop.records("started")) == 3)
            shop.environment["POSTROOM_BROKER"] = project.broker
            proxy.redirect(None)
            proxy.cut()
            with shop.worker():
                shop.until(lambda: all(name in shop.log() for name in ("finishes", "terminated", "crashes")))
                proxy.redirect(urlsplit(project.broker).port)
                shop.until(lambda: "the broker is back" in shop.log())
                shop.python("app.control.revoke('terminated', terminate=True)")
                shop.until(lambda: shop.result("terminated")[0] == "REVOKED")
                (shop.folder / "open").touch()
                shop.until(lambda: shop.records("callback") and shop.records("errback") and shop.dead())
    assert (shop.records("callback"), shop.records("errback")) == ([["finishes"]], [["crashes"]])
    assert list(shop.dead()) == ["crashes"]
    assert "status 7" in shop.dead()["crashes"]
    assert len(shop.records("started")) == 3


@pytest.mark.medium
@pytest.mark.parametrize("outages", [(0, 0), (0, 0, 0), (0, 20)])
def test_a_task_that_was_about_to_start_runs_however_often_it_is_redelivered(simulated, outages):
    tasks = Tasks(simulated)
    tasks.consumer()
    tasks.linked("first").delay()
    tasks.finish()
    simulated.broker.links["node-0"].latency = 0.3  # the start is recorded, but the consumer does not learn that
    tasks.linked("a").delay()
    simulated.until(lambda: STARTED in simulated.broker.find(QUEUE, "a").message.headers)
    tasks.consumer()
    for seconds in outages:
        simulated.broker.cut("node-0")
        time.sleep(0.5 + seconds)
        simulated.broker.mend("node-0")
        simulated.until(lambda: simulated.log().count("is back") == simulated.log().count("is gone"))
    tasks.finish(2 * LOST_AFTER)
    assert tasks.story("a") == SUCCESS
