"""``find_jobs`` finds exactly the jobs with some arguments, and says when it may have missed one."""

import asyncio
import time
from dataclasses import dataclass
from datetime import timedelta
from decimal import Decimal
from uuid import UUID

import pytest
from cryptography.fernet import Fernet

from postroom import Bury, FoundJob, Queue, Run, Secret, afind_jobs, find_jobs, flow, job, notify_flow
from postroom.base.wire.message import Message
from postroom.core.outbox.database import OutboxBacklog
from postroom.core.runtime.runtime import broker, override
from postroom.errors import PostroomError
from postroom.operate.events.outbox import OutboxState

pytestmark = pytest.mark.usefixtures("own_registry")


@dataclass
class Order:
    customer: UUID
    total: Decimal


@pytest.fixture(params=["memory", "sqlite"])
def anywhere(request, own_registry, tmp_path, monkeypatch):
    if request.param == "memory":
        request.getfixturevalue("postroom")
    else:
        monkeypatch.setenv("POSTROOM_BROKER", f"sqlite:///{tmp_path}/postroom.db")
        override(broker=None)


def ids(found):
    assert found.is_complete, found.gaps
    return {hit.id for hit in found}


def test_a_customers_reminders_are_cancelled(anywhere):
    @job
    def remind(customer: int, channel: str = "mail") -> None: ...

    soon = remind.enqueue(7)
    later = remind.with_options(delay=3600).enqueue(7, "text")
    other = remind.enqueue(77)
    assert ids(find_jobs(remind, {"customer": 7})) == {soon, later}
    assert ids(find_jobs("remind", {"channel": "mail"})) == {soon, other}
    assert ids(asyncio.run(afind_jobs(remind, {"customer": 7, "channel": "mail"}))) == {soon}
    assert ids(find_jobs(remind, states="scheduled")) == {later}
    assert not find_jobs(remind, states=["retrying", "sleeping", "prefetched"])
    assert find_jobs(remind, states="delayed").jobs == [
        FoundJob(later, "remind", "", "delayed", {"customer": 7, "channel": "text"})
    ]
    for found in find_jobs(remind, {"customer": 7}):
        remind.cancel(found.id)
    assert not find_jobs(remind, {"customer": 7})
    assert ids(find_jobs(remind, timeout=timedelta(minutes=1))) == {other}


def test_values_are_compared_exactly_and_with_their_types(postroom):
    @job
    def ship(order: Order, note=None) -> None: ...

    order = Order(UUID(int=1), Decimal("9.50"))
    by_note = {repr(note): ship.enqueue(order, note) for note in (1, True, "1", None)}
    for note in (1, True, "1", None):
        assert ids(find_jobs(ship, {"note": note})) == {by_note[repr(note)]}
    for wanted in ({"order": order}, {"order.total": Decimal("9.5")}, {"order.customer": str(order.customer)}):
        assert ids(find_jobs(ship, wanted)) == set(by_note.values())
    assert not find_jobs(ship, {"order.customer": UUID(int=2)})


def test_a_value_is_converted_as_for_enqueue(postroom):
    @job
    def ship(order: Order | None, parcel: UUID, notes: dict[str, Decimal]) -> None: ...

    code = UUID(int=0xABC)
    wanted = ship.enqueue(Order(code, Decimal(1)), code, {"tip": Decimal("2.50")})
    ship.enqueue(None, UUID(int=1), {})
    for arguments in ({"parcel": str(code).upper()}, {"order.customer": code.hex}, {"notes.tip": "2.5"}):
        assert ids(find_jobs(ship, arguments)) == {wanted}


def test_a_job_on_a_shared_queue_finds_its_own_calls(postroom):
    mails = Queue("mails")

    @job(queue=mails)
    def welcome(user: int) -> None:
        raise Bury("no address")

    @job(queue=mails)
    def goodbye(user: int) -> None: ...

    dead = welcome.enqueue(1)
    postroom.drain(raises=False)
    ready = goodbye.enqueue(1)
    assert [(found.id, found.state) for found in find_jobs(welcome, {"user": 1})] == [(dead, "dead")]
    assert ids(find_jobs("goodbye")) == {ready}
    assert ids(find_jobs(mails, {"user": 1})) == {dead, ready}
    assert ids(find_jobs(mails, states=["ready", "waiting"])) == {ready}


def test_a_flow_is_found_once_at_each_stage(postroom):
    @flow
    def approve(run: Run, order: int) -> None:
        run.wait_for("approved", timeout=3600)
        raise Bury("sold out")

    def states():
        matches = find_jobs(approve, {"order": 7})
        assert ids(matches) == {wanted}
        assert matches.jobs[0].arguments == {"order": 7}
        return [hit.state for hit in matches]

    wanted = approve.enqueue(7)
    approve.enqueue(8)
    assert states() == ["ready"]
    postroom.drain(timeouts=False)
    assert states() == ["waiting"]
    assert len(find_jobs(approve)) == 2
    notify_flow(approve, wanted, "approved")
    postroom.drain(raises=False, timeouts=False)
    assert states() == ["dead"]


def test_a_job_that_a_silent_worker_holds_is_not_reported_as_absent(postroom):
    @job
    def look(customer: int) -> None:
        assert ids(find_jobs(look, {"customer": 7})) == {held}
        assert "which may be ready" in find_jobs(look, states="ready").gaps[0]

    held = look.enqueue(7)
    assert postroom.drain().done == 1


def test_secrets_are_masked_and_never_compared(postroom, monkeypatch):
    monkeypatch.setenv("POSTROOM_ENCRYPTION_KEYS", Fernet.generate_key().decode())
    override(broker=None)

    @job
    def log_in(user: int, password: Secret) -> None: ...

    log_in.enqueue(1, "hunter2")
    assert [found.arguments for found in find_jobs(log_in, {"user": 1})] == [{"user": 1, "password": "*" * 10}]
    assert not find_jobs(log_in, {"password": "hunter2"}).is_complete
    with pytest.raises(PostroomError, match="'password' is a secret"):
        find_jobs(log_in, {"password": Secret("hunter2")})


def test_an_incomplete_search_says_so(anywhere, caplog):
    @job
    def remind(customer: int) -> None: ...

    remind.enqueue_many([(7,)] * 3)
    assert len(ids(find_jobs(remind, limit=3))) == 3
    assert find_jobs(remind, limit=2).gaps == ["More jobs match than the limit of 2."]
    assert "find_jobs('remind') is incomplete" in caplog.text
    late = find_jobs(remind, timeout=1e-9)
    assert not late.is_complete
    with pytest.raises(PostroomError, match="cannot tell whether such a job exists"):
        bool(late)
    broker().publish("remind", [Message("broken", b"{", {}, time.time())], 0, 30)
    assert "could not be compared" in find_jobs(remind, {"customer": 8}).gaps[0]


@pytest.mark.parametrize("anywhere", ["sqlite"], indirect=True)
def test_jobs_in_the_outbox_are_not_reported_as_absent(anywhere, monkeypatch):
    outbox = OutboxState("shop", {"orders": OutboxBacklog("orders", 1, 0.0)})
    monkeypatch.setattr("postroom.core.relay.sources.sources", lambda: ["shop"])
    monkeypatch.setattr("postroom.operate.events.search_gaps.read_outboxes", lambda: [outbox])
    assert find_jobs(Queue("orders")).gaps == [
        "The outbox of shop was not searched. It holds 1 job that the broker has not received yet."
    ]


@pytest.mark.parametrize(
    ("options", "says"),
    [
        ({"arguments": {"costumer": 7}}, "no argument 'costumer'.*customer"),
        ({"arguments": {"customer": "7"}}, "'customer' does not fit the annotation int"),
        ({"arguments": {"order.custmer": 7}}, "'order' has no field 'custmer'.*customer"),
        ({"arguments": {"order.customer": 7}}, "does not fit the annotation UUID"),
        ({"arguments": {"customer.id": 7}}, "'customer' has no field 'id'"),
        ({"arguments": 7}, "by their names"),
        ({"states": "done"}, "give some of delayed, ready"),
        ({"limit": 0}, "limit is 0"),
        ({"timeout": "1 min"}, "timeout is '1 min'"),
    ],
)
def test_a_mistake_is_refused_instead_of_finding_nothing(postroom, options, says):
    @job
    def remind(customer: int, order: Order | None = None) -> None: ...

    with pytest.raises(PostroomError, match=says):
        find_jobs(remind, **options)
