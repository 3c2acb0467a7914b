"""``result`` and ``aresult``: with the test fixture, in SQLAlchemy's transactions, and with real consumers."""

import asyncio
import importlib
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import pydantic
import pytest
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from postroom import Bury, Drop, JobStatus, RetryRule, Run, current_event, flow, job, notify_flow
from postroom.core.runtime.runtime import override
from postroom.errors import BrokerError, JobFailed, PostroomError, ResultTimeout
from postroom.extensions.results import outcomes
from postroom.sqlalchemy import bind
from testbed.waiting import TIMEOUT
from tests.core.consumer.conftest import anywhere

__all__ = ["anywhere"]

pytestmark = pytest.mark.usefixtures("own_registry")

APP = "tests.apps.awaited"
NOW = datetime(2030, 1, 1, tzinfo=UTC)
HELD = "is enqueued when this transaction commits"


class Invoice(pydantic.BaseModel):
    net_total: int = pydantic.Field(alias="netTotal")


@dataclass
class Sent:
    at: datetime
    invoice: Invoice


INVOICE = Invoice(netTotal=7)


def returning(annotation, value, **options):
    def make():
        return value

    make.__annotations__ = {} if annotation is ... else {"return": annotation}
    return job(**{"keep_results": 60, **options})(make)


# With the fixture


@pytest.mark.parametrize(("annotation", "value"), [
    (Invoice, INVOICE), (list[Invoice], [INVOICE]), (Invoice | None, None), (Sent, Sent(NOW, INVOICE)),
    ("Sent", Sent(NOW, INVOICE)),
    (tuple[int, bytes], (1, b"\xff")), (dict[int, datetime], {1: NOW}), (None, None), (..., {"a": [1]}),
])  # fmt: skip
def test_a_result_has_the_type_of_the_annotation(postroom, annotation, value):
    make = returning(annotation, value)
    event_id = make.enqueue()
    assert make.result(event_id) == value
    assert asyncio.run(make.aresult(event_id, timedelta(0))) == value


def test_async_callers_run_the_workers_too(postroom):
    @job(keep_results=60)
    async def square(n: int) -> int:
        await asyncio.sleep(0)
        return n * n

    async def ask():
        ids = await square.aenqueue_many([(n,) for n in range(5)])
        for method, twin in (("result", "aresult"), ("status", "astatus"), ("cancel", "acancel")):
            with pytest.raises(PostroomError, match=f"square.{method} would block .* await {twin} instead"):
                getattr(square, method)(ids[0])
        assert await square.astatus(ids[0]) == JobStatus("ready")
        assert await square.acancel(ids.pop())
        return await asyncio.gather(*map(square.aresult, ids))

    assert asyncio.run(ask()) == [0, 1, 4, 9]


def test_a_result_that_is_there_runs_no_other_event(postroom):
    make = returning(int, 1)
    first = make.enqueue()
    postroom.drain()
    second = make.enqueue()
    assert (make.result(first), make.status(second).state) == (1, "ready")


def test_an_id_that_is_used_again_has_the_new_result(postroom):
    @job(keep_results=60)
    def echo(n: int) -> int:
        return n

    assert [echo.result(echo.with_options(job_id="same").enqueue(n)) for n in (1, 2)] == [1, 2]


@pytest.mark.parametrize("queue", [None, "shared"])
@pytest.mark.parametrize("end", ["cancelled", "dropped", "expired"])
def test_an_id_that_is_used_again_and_discarded_loses_the_earlier_result(postroom, queue, end):
    @job(keep_results=60, queue=queue)
    def echo(n: int) -> int:
        if n == 2:
            raise Drop("nobody needs it")
        return n

    assert echo.result(echo.with_options(job_id="same").enqueue(1)) == 1
    echo.with_options(job_id="same", **({"delay": 60, "expires": 1} if end == "expired" else {})).enqueue(2)
    if end == "cancelled":
        assert echo.cancel("same") is True
    with pytest.raises(JobFailed, match=end):
        echo.result("same")


@pytest.mark.parametrize("queue", [None, "shared"])
def test_a_discarded_duplicate_of_an_event_that_runs_once_keeps_the_result(postroom, tmp_path, queue):
    bind(engine := create_engine(f"sqlite:///{tmp_path}/application.db"))
    make = returning(int, 1, once=True, queue=queue)
    assert make.result(make.with_options(job_id="same").enqueue()) == 1
    make.with_options(job_id="same").enqueue()
    assert make.cancel("same", running=True) is True
    assert make.result("same") == 1
    make.with_options(job_id="same", delay=60, expires=1).enqueue()
    assert make.result("same") == 1
    engine.dispose()


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(("error", "reason", "state"), [
    (ValueError("no luck"), "all 2 attempts failed, the last with ValueError: no luck", "dead"),
    (Bury("no money"), "the handler buried it: no money", "dead"),
    (Drop("no user"), "it was dropped: no user", "unknown"),
    (KeyError("user"), "it was dropped: KeyError: 'user'", "unknown"),
])  # fmt: skip
def test_a_failure_is_raised_with_its_reason(postroom, error, reason, state, is_async):
    def fail():
        raise error

    async def fail_async():
        raise error

    declare = job(keep_results=60, max_attempts=2, retry_rules={KeyError: RetryRule(drop=True)})
    failing = declare(fail_async if is_async else fail)
    event_id = failing.enqueue()
    with pytest.raises(JobFailed, match=f"the call {event_id} of job 'fail.*{reason}") as raised:
        failing.result(event_id)
    assert (raised.value.reason, failing.status(event_id).state) == (reason, state)


def test_a_single_failed_attempt_is_reported_once(postroom):
    divide = job("divide", keep_results=60, max_attempts=1)(lambda: 1 / 0)
    with pytest.raises(JobFailed, match="of job 'divide' has no result: it failed: ZeroDivisionError"):
        divide.result(divide.enqueue())


def test_a_cancelled_or_expired_event_has_failed(postroom):
    make = returning(int, 1)
    cancelled, expired = make.enqueue(), make.with_options(delay=60, expires=1).enqueue()
    assert make.cancel(cancelled) is True
    with pytest.raises(JobFailed, match="it was cancelled"):
        make.result(cancelled)
    with pytest.raises(JobFailed, match="it expired"):
        make.result(expired)
    assert make.result(make.with_options(job_id=cancelled).enqueue()) == 1


@pytest.mark.parametrize(("declare", "said"), [
    (lambda: returning(int, 1, keep_results=None), r"job 'make' keeps no result: .* @job\(keep_results=.1h.\)"),
    (lambda: returning(int, 1, keep_results=None, queue="shared"), "job 'make' keeps no result"),
    (lambda: returning(str, "x" * (1 << 21)), "is done, but its result was not kept"),
    (lambda: returning(int, "one"), "its result was kept only as JSON: .* does not fit the annotation int"),
    (lambda: returning("Unknown", 1), "its return annotation cannot be used: name 'Unknown'"),
])  # fmt: skip
def test_a_result_that_cannot_be_given_says_why(postroom, declare, said):
    job("other", queue="shared", keep_results=60)(lambda: None)
    make = declare()
    with pytest.raises(PostroomError, match=said):
        make.result(make.enqueue())


def test_wrong_arguments_are_refused(postroom):
    make = returning(int, 1)
    with pytest.raises(PostroomError, match="give seconds or a duration"):
        make.result(make.enqueue(), timeout=None)
    with pytest.raises(PostroomError, match="is not an id of job 'make'"):
        make.result("\0")
    with pytest.raises(ResultTimeout, match=r"it is not in its queue.* the id is wrong"):
        make.result("unknown", timeout=86400)


def test_a_worker_may_wait_for_another_queue_but_not_for_its_own(postroom):
    other, sibling = returning(int, 1), job("sibling", queue="shared", keep_results=60)(lambda: 2)

    @job(queue="shared", keep_results=60, max_attempts=1)
    def outer(own: bool) -> int:
        inner = sibling if own else other
        return inner.result(inner.enqueue())

    assert outer.result(outer.enqueue(own=False)) == 1
    with pytest.raises(JobFailed, match=r"a job of queue 'shared' cannot wait for .* job 'sibling'"):
        outer.result(outer.enqueue(own=True))


def test_a_flow_is_awaited_like_a_job(postroom):
    @flow
    def approve(run: Run, nap: bool) -> Invoice:
        if nap:
            run.sleep(60)
            raise Bury(f"{current_event().queue} was refused")
        return Invoice(netTotal=run.wait_for("total"))

    waits, cancelled, fails = approve.enqueue_many([False, False, True])
    with pytest.raises(ResultTimeout, match=r"flow 'approve' has no result .* waits for its steps or for a notif"):
        approve.result(waits)
    notify_flow(approve, waits, "total", 7)
    assert approve.cancel(cancelled)
    assert approve.result(waits) == INVOICE
    with pytest.raises(JobFailed, match="it was cancelled"):
        approve.result(cancelled)
    with pytest.raises(JobFailed, match="approve was refused"):
        approve.result(fails)


# In a transaction of SQLAlchemy


@pytest.mark.parametrize("how", ["bound", "session", "connection"])
def test_waiting_in_the_transaction_that_holds_the_event_is_refused(tmp_path, how):
    override(broker=f"sqlite:///{tmp_path}/postroom.db")
    engine, make = create_engine(f"sqlite:///{tmp_path}/application.db"), returning(int, 1)
    bind(engine)
    with engine.connect() if how == "connection" else Session(engine) as session:
        session.begin()
        at_once = make.with_options(outbox=False).enqueue()
        held = make.with_options(connection=None if how == "bound" else session).enqueue()
        with pytest.raises(PostroomError, match=HELD):
            make.result(held, TIMEOUT)
        with pytest.raises(ResultTimeout, match="waits for a worker"):
            make.result(at_once, 0)
        session.commit()
        with pytest.raises(ResultTimeout):
            make.result(held, 0)


def test_an_async_session_is_found_from_another_task(postroom, tmp_path):
    engine, make = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/application.db"), returning(int, 1)
    bind(engine)

    async def request():
        async with AsyncSession(engine) as session, session.begin():
            held = await make.aenqueue()
            with pytest.raises(PostroomError, match=HELD):
                await asyncio.gather(make.aresult(held))
        assert await make.aresult(held) == 1
        await engine.dispose()

    asyncio.run(request())


# With real brokers


def application(stage, monkeypatch):
    monkeypatch.setenv("POSTROOM_BROKER", stage.url)
    monkeypatch.setenv("STAGE_FOLDER", str(stage.folder))
    override(broker=stage.url, publish_timeout=TIMEOUT)  # on RabbitMQ, a first long delay declares many queues
    sys.modules.pop(APP, None)  # an earlier test may have imported it, and forgotten its queues
    return importlib.import_module(APP)


@pytest.mark.medium
def test_results_come_from_a_consumer(anywhere, monkeypatch):
    app = application(anywhere, monkeypatch)
    retried, failed, dropped = app.add.enqueue_many([(1, 2, "fail once"), (0, 0, "fail"), (0, 0, "drop")])
    with pytest.raises(TimeoutError, match=r"after 0\.05 s: it (waits for a worker|may wait in its queue)"):
        app.add.result(retried, 0.05)
    anywhere.consumer("--all", app=APP)
    assert app.add.result(retried, TIMEOUT) == app.Sum(3)
    assert asyncio.run(app.double.aresult(app.double.enqueue(4), TIMEOUT)) == app.Sum(8)
    cancelled = app.add.with_options(delay=3600).enqueue(0, 0)
    assert app.add.cancel(cancelled)
    for event_id, reason in ((failed, "ValueError: no luck"), (dropped, "nobody needs it"), (cancelled, "cancelled")):
        with pytest.raises(JobFailed, match=reason):
            app.add.result(event_id, TIMEOUT)


@pytest.mark.medium
def test_a_reused_id_does_not_return_the_earlier_result(anywhere, monkeypatch):
    app = application(anywhere, monkeypatch)
    consumer = anywhere.consumer("--all", app=APP)
    assert app.add.result(app.add.with_options(job_id="same").enqueue(2, 2), TIMEOUT) == app.Sum(4)
    consumer.terminate()
    consumer.wait(TIMEOUT)
    app.add.with_options(job_id="same").enqueue(5, 5)
    if anywhere.url.startswith("amqp"):  # it cannot look up a waiting event
        assert app.add.result("same", 0) == app.Sum(4)
        return
    with pytest.raises(ResultTimeout, match="it waits for a worker"):
        app.add.result("same", 0)
    assert app.add.cancel("same") is True
    with pytest.raises(JobFailed, match="it was cancelled"):
        app.add.result("same", 0)


@pytest.mark.medium
def test_the_command_event_shows_a_cancelled_job(stage, monkeypatch):
    app = application(stage, monkeypatch)

    def event(*arguments):
        before = len(stage.log())
        stage.fork("-m", "postroom", "job", *arguments, "--app", APP).wait(TIMEOUT)
        return stage.log()[before:]

    for event_id in ("sum-1", "sum-2", "sum-3"):
        app.add.with_options(job_id=event_id, delay=3600).enqueue(1, 2)
    assert app.add.cancel("sum-1") is True
    assert "it was cancelled" in event("sum-1")
    assert "it was cancelled" in event("add", "sum-1")
    assert "among them: give more of the id" in event("add", "sum-")

    running = app.add.enqueue(1, 2, "wait")
    stage.consumer("--all", app=APP)
    stage.until(lambda: app.add.status(running).state == "running")
    assert app.add.cancel(running, running=True) is True
    stage.until(lambda: "attempt 1: " in event(running))
    page = event(running)
    assert "cancelled" in page
    assert "postroom flows" not in page


@pytest.mark.medium
def test_async_callers_share_one_thread_and_can_be_cancelled(stage, monkeypatch):
    app = application(stage, monkeypatch)
    event_id = app.add.enqueue(1, 2, "wait")
    stage.consumer("--all", app=APP)

    async def wait():
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
        first, second = (asyncio.ensure_future(app.add.aresult(event_id, TIMEOUT)) for _ in range(2))
        await asyncio.sleep(0)
        await asyncio.to_thread(stage.until, lambda: app.add.status(event_id).state == "running")
        first.cancel()
        with pytest.raises(asyncio.CancelledError):
            await first
        await asyncio.to_thread(stage.open_gate)
        return await second

    assert asyncio.run(wait()) == app.Sum(3)


@pytest.mark.medium
def test_polls_are_few_and_outlast_an_unavailable_broker(stage, monkeypatch):
    app, polls = application(stage, monkeypatch), []

    def unavailable(*key):
        polls.append(key)
        raise BrokerError("it restarts")

    monkeypatch.setattr(outcomes, "find_results", unavailable)
    with pytest.raises(BrokerError, match="it restarts"):
        app.add.result("any", 0.5)
    assert 2 <= len(polls) <= 16
