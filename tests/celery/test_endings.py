"""Every task gets one final state, however it ends."""

import time
from collections import Counter

import pytest
from celery import chord

from postroom.base.wire import headers as h
from testbed.simulator.broker import SimulatedSession
from testbed.waiting import TIMEOUT
from tests.celery.shop import IMPATIENT, Shop
from tests.celery.simulated_tasks import QUEUE, Tasks
from tests.project import Project


@pytest.mark.slow
def test_a_task_that_kills_its_process_runs_again_only_if_it_may(local: Project) -> None:
    shop = Shop(
        local,
        """
        def die(self):
            record("started", self.request.id)
            os.kill(os.getpid(), signal.SIGKILL)

        plain = app.task(die, name="plain", bind=True)
        late = app.task(die, name="late", bind=True, acks_late=True)
        safe = app.task(die, name="safe", bind=True, acks_late=True, reject_on_worker_lost=True)

        @app.task
        def errback(request, error, traceback):
            record("errback", request.id, type(error).__name__)
        """,
    )
    shop.python("""
        for task in plain, late, safe:
            task.apply_async(task_id=task.name, link_error=errback.s())
        note.delay("other")
    """)
    names = ["late", "plain", "safe"]
    with shop.worker():
        shop.until(lambda: sorted(shop.dead()) == names and shop.records("other"))
    assert Counter(name for (name,) in shop.records("started")) == {"plain": 1, "late": 1, "safe": 3}
    assert sorted(shop.records("errback")) == [[name, "WorkerLostError"] for name in names]
    assert shop.result("plain") == ("FAILURE", "WorkerLostError")


BLOCKING = """
def block(self):
    record("started", self.request.id)
    wait_for("open")
    record("finished", self.request.id)

plain = app.task(block, name="plain", bind=True)
late = app.task(block, name="late", bind=True, acks_late=True)

@app.task
def slow(number):
    time.sleep(0.06)  # so that several are prefetched, and none is sent ahead
    record("slow", number)
"""


@pytest.mark.slow
@pytest.mark.parametrize("project", ["sqlite", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)], indirect=True)
def test_after_a_killed_consumer_only_the_started_tasks_are_suspected(project: Project) -> None:
    shop = Shop(project, BLOCKING)
    shop.python("""
        [slow.delay(number) for number in range(6)]
        [task.apply_async(task_id=task.name) for task in (plain, late)]
        [slow.delay(number) for number in range(6, 16)]
    """)
    queue = f"celery.{shop.queue}"
    with shop.worker("--all", "-c", "2") as worker:
        shop.until(lambda: len(shop.records("started")) == 2)
        if not project.broker.startswith("amqp"):  # RabbitMQ may not raise the prefetch while tasks run
            shop.until(lambda: project.broker_figures(queue).ready < 10)
        worker.kill()
        worker.wait()
    (shop.folder / "open").touch()
    with shop.worker("--all", "-c", "2", command=IMPATIENT):
        shop.until(lambda: shop.dead() and len(shop.records("slow")) == 16 and shop.records("finished"))
    assert list(shop.dead()) == ["plain"]
    assert shop.result("plain") == ("FAILURE", "WorkerLostError")
    assert sorted(shop.records("started")) == [["late"], ["late"], ["plain"]]
    assert sorted(shop.records("slow")) == [[number] for number in range(16)]


@pytest.mark.slow
@pytest.mark.parametrize("project", ["sqlite", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)], indirect=True)
def test_a_warm_shutdown_waits_and_returns_what_has_not_started(project: Project) -> None:
    shop = Shop(project, BLOCKING)
    shop.python("""
        [note.delay("note", number) for number in range(50)]
        plain.apply_async(task_id="plain")
        [note.delay("note", number) for number in range(50, 100)]
    """)
    with shop.worker() as worker:
        shop.until(lambda: shop.records("started"))
        worker.terminate()
        shop.until(lambda: "as long as it takes" in shop.log())
        (shop.folder / "open").touch()
        assert worker.wait(TIMEOUT) == 0
    assert shop.records("finished") == [["plain"]]
    with shop.worker():
        shop.until(lambda: len(shop.records("note")) == 100)
    assert shop.dead() == {}


@pytest.mark.medium
@pytest.mark.parametrize("grace", ["0", "0.5"])
def test_a_task_that_outlasts_a_given_grace_is_not_run_again(simulated, monkeypatch, grace) -> None:
    from tests.apps.celery_tasks import work

    monkeypatch.setenv("POSTROOM_CELERY", "tests.apps.celery_tasks:app")
    task = work.delay(do="gate", n="long")
    consumer = simulated.consumer("--all", "-c", "1", "--grace", grace, app="tests.apps.celery_tasks")
    simulated.until(lambda: simulated.ns("begin"))
    consumer.terminate()
    assert consumer.wait(1) == 0
    simulated.consumer("--all", "-c", "1", app="tests.apps.celery_tasks")
    simulated.until(lambda: simulated.dead("celery.celery"))
    assert simulated.reasons("celery.celery").keys() == {task.id}
    assert (simulated.ns("begin"), simulated.ns()) == (["long"], [])


@pytest.mark.medium
def test_an_event_is_not_blamed_for_a_task_that_crashes_beside_it(simulated, monkeypatch) -> None:
    from tests.apps.celery_tasks import work

    monkeypatch.setenv("POSTROOM_CELERY", "tests.apps.celery_tasks:app")
    simulated.publish("payments", {"do": "gate", "n": "neighbour"})
    simulated.consumer("--all", "--processes", "1", "--threads", "4", app="tests.apps.celery_tasks")
    simulated.until(lambda: simulated.ns("begin"))
    task = work.delay(do="kill", n="killer")
    simulated.until(lambda: "another is started" in simulated.log())
    simulated.open_gate()
    simulated.until(lambda: simulated.empty("payments") and simulated.empty("celery.celery"))
    assert simulated.reasons("payments") == {}
    assert simulated.reasons("celery.celery").keys() == {task.id}
    assert (simulated.ns("begin"), simulated.ns()) == (["neighbour", "killer", "neighbour"], ["neighbour"])


def test_a_task_does_not_run_again_if_the_connection_is_lost_just_after_its_process(simulated, monkeypatch) -> None:
    """The connection fails while the consumer hands the crashed task to a worker, which is to report it as lost."""
    from tests.apps.celery_tasks import work

    note_starts = SimulatedSession.note_starts

    async def lose_the_connection_first(session, deliveries):
        if h.CRASHES in deliveries[0].message.headers:
            monkeypatch.setattr(SimulatedSession, "note_starts", note_starts)
            session.lose()
        return await note_starts(session, deliveries)

    monkeypatch.setattr(SimulatedSession, "note_starts", lose_the_connection_first)
    monkeypatch.setenv("POSTROOM_CELERY", "tests.apps.celery_tasks:app")
    work.delay(do="kill", n="killer")
    simulated.consumer("--all", "-c", "2", app="tests.apps.celery_tasks")
    simulated.until(lambda: simulated.dead("celery.celery"))
    assert "the broker is gone" in simulated.log()
    assert simulated.ns("begin") == ["killer"]


ENDINGS = {
    "exception": ({"do": "fail"}, {}, "ValueError"),
    "base-exception": ({"do": "base"}, {}, "CancelledError"),
    "rejection": ({"do": "reject"}, {}, "Reject"),
    "exit": ({"do": "sys.exit"}, {}, "WorkerLostError"),
    "kill": ({"do": "kill"}, {}, "WorkerLostError"),
    "soft-limit": ({"do": "sleep"}, {"soft_time_limit": 1}, "SoftTimeLimitExceeded"),
    "hard-limit": ({"do": "in C"}, {"time_limit": 1}, "TimeLimitExceeded"),
    "handler-raises": ({"do": "fail", "handler": "fail"}, {}, "ValueError"),
    "handler-exits": ({"do": "fail", "handler": "sys.exit"}, {}, "ValueError"),
    "handler-is-killed": ({"do": "fail", "handler": "kill"}, {}, "ValueError"),
    "handler-of-a-limit-raises": ({"do": "sleep", "handler": "fail"}, {"time_limit": 1}, "TimeLimitExceeded"),
}


@pytest.mark.parametrize("outage", [0, 30], ids=["backend works", "backend is down"])
def test_every_failure_is_stored_once_with_its_errback_and_fails_its_chord(simulated, outage) -> None:
    tasks = Tasks(simulated)
    if outage:
        (simulated.folder / "backend-down").touch()
    for n, (event, options, _) in ENDINGS.items():
        chord([tasks.linked(n, **event).set(**options)], tasks.linked(f"body-{n}"))()
    tasks.consumer()
    time.sleep(outage)
    (simulated.folder / "backend-down").unlink(missing_ok=True)
    tasks.finish()
    for n, (_, _, error) in ENDINGS.items():
        assert tasks.story(n) == ["begin", error, "errback"], n
        assert tasks.story(f"body-{n}") == ["ChordError", "errback"], n
    assert len(simulated.dead(QUEUE)) == len(ENDINGS)
    assert not any(h.UNRECORDED in letter.headers for letter in simulated.dead(QUEUE))
    assert "was interrupted" in simulated.log()
    assert "will run again" not in simulated.log()


def test_a_success_stays_whatever_its_handler_does(simulated) -> None:
    tasks, handlers = Tasks(simulated), ["sys.exit", "kill", "base", "reject"]
    for handler in handlers:
        tasks.linked(handler, handler=handler).delay()
    tasks.consumer()
    tasks.finish()
    assert [tasks.story(each) for each in handlers] == [["begin", "SUCCESS", "callback"]] * len(handlers)


def test_a_task_whose_result_cannot_be_stored_gets_no_errback_after_its_callback(simulated) -> None:
    tasks = Tasks(simulated)
    (simulated.folder / "backend-down").touch()
    tasks.linked("a").delay()
    tasks.consumer()
    simulated.until(lambda: "is not a dead letter yet" in simulated.log())
    (simulated.folder / "backend-down").unlink()
    tasks.finish()
    assert tasks.story("a") == ["begin", "ResultNotStored", "callback"]


@pytest.mark.medium
@pytest.mark.parametrize("outage", [0, 30])
@pytest.mark.parametrize("act", ["sleep", "in C"])
def test_a_terminated_task_is_revoked_once_and_fails_its_chord(simulated, act, outage) -> None:
    tasks = Tasks(simulated)
    chord([tasks.linked("a", do=act)], tasks.linked("body"))()
    tasks.consumer()
    simulated.until(lambda: simulated.ns("begin"))
    if outage:
        (simulated.folder / "backend-down").touch()
    tasks.app.control.revoke("a", terminate=True)
    time.sleep(outage)
    (simulated.folder / "backend-down").unlink(missing_ok=True)
    tasks.finish()
    assert tasks.story("a") == ["begin", "TaskRevokedError", "revoked"]
    assert tasks.story("body") == ["ChordError", "errback"]
    assert simulated.dead(QUEUE) == []


@pytest.mark.medium
def test_a_task_that_no_consumer_has_known_for_a_day_fails(simulated, monkeypatch) -> None:
    monkeypatch.setattr("postroom.base.policy.verdict.NEWER_CODE_TIMEOUT", 5.0)
    tasks = Tasks(simulated)
    tasks.app.send_task("unknown", task_id="a", link_error=tasks.module.say.si("errback", "a"))
    tasks.consumer()
    tasks.finish(600)
    assert tasks.story("a") == ["NotRegistered", "errback"]


@pytest.mark.medium
@pytest.mark.parametrize("stop", ["time limit", "terminate"])
@pytest.mark.parametrize("act", ["loop", "deaf"])
def test_a_task_survives_when_its_neighbour_on_another_thread_is_stopped(simulated, act, stop) -> None:
    tasks = Tasks(simulated)
    tasks.linked("healthy", do="wait", seconds=60).delay()
    tasks.linked("slow", do=act).set(time_limit=3 if stop == "time limit" else None).delay()
    tasks.consumer("--processes", "1", "--threads", "4")
    simulated.until(lambda: len(simulated.ns("begin")) == 2)
    if stop == "terminate":
        tasks.app.control.revoke("slow", terminate=True)
    ending = ["TaskRevokedError", "revoked"] if stop == "terminate" else ["TimeLimitExceeded", "errback"]
    time.sleep(20)
    tasks.linked("later").delay()
    simulated.until(lambda: simulated.ns("callback") == ["later"], 5)
    assert tasks.story("slow") == (["begin", *ending] if act == "loop" else ["begin"])
    tasks.finish()
    assert tasks.story("healthy") == ["begin", "SUCCESS", "callback"]
    assert tasks.story("slow") == ["begin", *ending]


@pytest.mark.medium
def test_a_task_that_holds_the_gil_is_killed_although_its_neighbour_has_not_ended(simulated) -> None:
    tasks = Tasks(simulated)
    tasks.linked("neighbour", do="wait", seconds=5).delay()
    tasks.linked("stuck", do="wait", seconds=1, then="in C").set(time_limit=3).delay()
    tasks.consumer("--processes", "1", "--threads", "4")
    time.sleep(25)
    assert tasks.story("neighbour") == ["begin"]
    time.sleep(25)
    assert tasks.story("stuck") == ["begin", "TimeLimitExceeded", "errback"]
    assert tasks.story("neighbour") == ["begin", "WorkerLostError", "errback"]


@pytest.mark.medium
def test_a_task_is_not_mistaken_for_a_method_of_the_same_name(simulated) -> None:
    tasks = Tasks(simulated)

    def on_success():
        raise ValueError

    def after_return():
        raise ValueError

    def mark_as_done():
        raise ValueError

    functions = on_success, after_return, mark_as_done
    for function in functions:
        tasks.linked(function.__name__, tasks.app.task(function)).delay()
    tasks.consumer()
    tasks.finish()
    assert [tasks.story(each.__name__) for each in functions] == [["ValueError", "errback"]] * len(functions)
    assert len(simulated.dead(QUEUE)) == len(functions)
