"""One service calls the jobs and flows of another through stubs."""

import json
from pathlib import Path

import pytest

from postroom import Queue, Run, assign_queue, flow, job, notify_flow
from postroom.base.wire import headers as h
from postroom.core.runtime.runtime import broker
from postroom.errors import DeclarationError, PostroomError, UnknownQueue, WrongPayload
from testbed.waiting import TIMEOUT
from tests import forked

pytestmark = pytest.mark.usefixtures("own_registry")

ROOT = Path(__file__).parents[3]


def test_a_stub_checks_its_arguments_and_states_its_version_and_keys(postroom):
    @job(remote=True, version=3, order_by="order")
    def refund(order: int, cents: int = 0) -> None:
        raise AssertionError("no worker runs a stub")

    with pytest.raises(WrongPayload):
        refund.enqueue("17")
    job_id = refund.enqueue(17, 500)
    postroom.drain()

    (event,) = broker().peek("refund", 2)
    assert (event.headers[h.VERSION], event.headers[h.KEY]) == (3, "17")
    assert postroom.published(refund) == [{"order": 17, "cents": 500}]
    assert refund.status(job_id).phase == "ready"


def test_stubs_share_a_queue(postroom):
    @job(remote=True, queue="mail")
    def invite(user: int) -> None: ...

    @job("remind", remote=True, queue="mail", version=2)
    async def send_reminder(user: int) -> None: ...

    assert invite.with_options(job_id="7").enqueue(7) == "7@invite"
    send_reminder.enqueue(8)
    assert postroom.published("remind") == [{"user": 8}]
    assert invite.cancel("7") is True
    with pytest.raises(DeclarationError, match="'invite' has two stubs"):
        job("invite", remote=True, queue="mail")(lambda: None)


@pytest.mark.parametrize("decorator", [job, flow])
def test_a_stub_cannot_be_called(decorator):
    @decorator(remote=True)
    def refund(run=None) -> None: ...

    with pytest.raises(PostroomError, match=r"is a stub.*refund\.enqueue"):
        refund()


@pytest.mark.parametrize("decorator", [job, flow])
@pytest.mark.parametrize("option", [{"max_attempts": 3}, {"every": "1h"}, {"upgrade": max}, {"keep_results": 60}])
def test_a_stub_refuses_the_options_of_a_worker(decorator, option):
    with pytest.raises(DeclarationError, match=f"is a stub, so {next(iter(option))} would have no effect"):
        decorator("refund", remote=True, **option)(lambda run=None: None)


@pytest.mark.parametrize("is_stub_first", [True, False])
@pytest.mark.parametrize(
    ("stub", "handler"),
    [
        (job("refund", remote=True), job("refund")),
        (job("refund", remote=True), assign_queue("refund")),
        (flow("refund", remote=True), flow("refund")),
        (job("refund", remote=True, queue="payments"), job("charge", queue="payments")),
    ],
)
def test_a_queue_has_a_stub_or_a_handler(stub, handler, is_stub_first):
    first, second = (stub, handler) if is_stub_first else (handler, stub)
    first(lambda run: None)
    with pytest.raises(DeclarationError, match="the stub at "):
        second(lambda run: None)


def test_the_stub_of_a_flow_refuses_to_replace_it(postroom):
    @flow(remote=True)
    def discount(run: Run, order: int) -> None: ...

    with pytest.raises(PostroomError, match="cannot have replace=True"):
        discount.with_options(job_id="7", replace=True).enqueue(7)


def test_the_advice_for_an_unknown_flow_works(postroom):
    Queue("plain")
    with pytest.raises(UnknownQueue, match=r"has no flow.*@flow\(remote=True\)"):
        notify_flow("plain", "7", "approved")
    with pytest.raises(UnknownQueue, match=r"^no flow 'discount' is declared \(.*@flow\(remote=True\)\)$"):
        notify_flow("discount", "7", "approved")

    @flow(remote=True)
    def discount(run: Run, order: int) -> None: ...

    notify_flow("discount", "7", "approved")
    assert len(postroom.published("discount.signals")) == 1
    with pytest.raises(UnknownQueue, match="did you mean 'discount'"):
        notify_flow("discuont", "7", "approved")


COMMON = """
import os
from dataclasses import dataclass
from decimal import Decimal
from postroom import *

if os.environ["POSTROOM_BROKER"].startswith("amqp") and os.environ["DATABASE"]:
    from sqlalchemy import create_engine
    from postroom.sqlalchemy import bind, create_tables

    engine = create_engine("sqlite:///" + os.environ["DATABASE"])
    create_tables(engine)
    bind(engine)

@dataclass
class Receipt:
    amount: Decimal | None
"""

BILLING = """
def upgrade(arguments, version):
    return arguments | {"amount": None}

@job(version=2, upgrade=upgrade, keep_results=60)
async def refund(order: int, amount: Decimal | None) -> Receipt:
    return Receipt(amount)

@job(queue="mail", keep_results=60)
def invite(user: int) -> int:
    return user + 1

@flow
def double(run: Run, number: int) -> int:
    return 2 * number

@flow(version=2, upgrade=lambda order, version: 0)
async def discount(run: AsyncRun, order: int) -> Receipt:
    return Receipt(order * await run.wait_for("approved", type=Decimal))
"""

STORE = """
@job(remote=True, version=2)
async def refund(order: int, amount: Decimal | None) -> Receipt:
    raise NotImplementedError

@job(remote=True, queue="mail")
def invite(user: int) -> int:
    raise NotImplementedError

@flow(remote=True, version=2)
def discount(run: Run, order: int) -> Receipt:
    raise NotImplementedError

@flow(remote=True)
def double(run: Run, number: int) -> int:
    raise NotImplementedError

@flow
def sell(run: Run, order: int) -> list[Receipt]:
    return [run.step(refund, order, Decimal(run.step(double, run.step(invite, 1))))]
"""

CALLER = f"""
import asyncio
from store import *
from testbed.waiting import eventually

async def call():
    return await refund.aresult(await refund.aenqueue(17, Decimal("5.10")), {TIMEOUT})

assert asyncio.run(call()) == Receipt(Decimal("5.10"))
assert invite.result(invite.enqueue(7), {TIMEOUT}) == 8
assert sell.result(sell.enqueue(7), {TIMEOUT}) == [Receipt(Decimal(4))]

delayed = refund.with_options(delay=3600).enqueue(17, None)
assert refund.status(delayed).phase == "scheduled"
assert refund.cancel(delayed) is True

approved, cancelled = discount.enqueue_many([3, 4])
discount.with_options(job_id="unseen").enqueue(5)
eventually(lambda: {{discount.status(each).phase for each in (approved, cancelled, "unseen")}} == {{"waiting"}})
notify_flow(discount, approved, "approved", Decimal("0.5"))
assert discount.result(approved, {TIMEOUT}) == Receipt(Decimal("1.5"))
assert discount.cancel(cancelled) is True
eventually(lambda: discount.status(cancelled).phase == "cancelled")

by_name = queue_json_publish("refund", {{"order": 17, "amount": "1"}})
assert refund.result(by_name, {TIMEOUT}) == Receipt(Decimal(1))
"""

GUESSED = """
from postroom import Queue, queue_json_publish
queue_json_publish(Queue("refund"), {"order": 17, "amount": "1"}, event_id="guessed")
"""

OBSERVER = """
from store import *
from testbed.waiting import eventually
eventually(lambda: discount.status("unseen").phase == "cancelled")
eventually(lambda: refund.status("guessed").phase == "dead")
print(refund.status("guessed").error)
"""


@pytest.mark.slow
def test_a_service_calls_another_through_stubs(project):
    (project.folder / "billing.py").write_text(COMMON + BILLING)
    (project.folder / "store.py").write_text(COMMON + STORE)
    project.environment |= {"POSTROOM_APP": "store", "DATABASE": "application.db", "PYTHONPATH": str(ROOT)}

    def run(code, **variables):
        done = forked.run(["-c", code], project.folder, project.environment | variables, timeout=2 * TIMEOUT)
        assert done.returncode == 0, done.stderr
        return done.stdout

    run("import store")  # It creates the tables.
    workers = [project.start("worker", "--app", app) for app in ("billing", "store")]
    try:
        run(CALLER)
        run(GUESSED)
        run("from store import *; assert discount.cancel('unseen') is not False", DATABASE="")
        assert "it states no version, and fits version 2" in run(OBSERVER)
        findings = project.command("doctor").out
        project.ok("purge_queue", "--all", "--dead", "--yes")
        assert json.loads(project.ok("queues", "refund", "--json"))["queues"][0]["dead"] == 1
    finally:
        for worker in workers:
            worker.terminate()
        logs = ["".join(worker.communicate(TIMEOUT)) for worker in workers]
    assert "does not run" not in logs[1]
    assert "has no job or handler" not in findings
