"""Steps in transactions of the project's database, which also keeps what flows remember if the broker cannot."""

import time
from collections.abc import Iterator
from importlib import import_module
from types import SimpleNamespace
from typing import Any

import pytest
from django.conf import settings
from django.db import connection, connections, transaction
from django.db.backends.signals import connection_created

from postroom import Queue, Run, cancel_event, event_status, flow, idempotency_key, notify_flow, queue_json_publish
from postroom.base.wire.message import Message, new_id
from postroom.core.runtime import runtime
from postroom.core.runtime.runtime import broker
from postroom.django.models import Result
from postroom.errors import DeclarationError, PostroomError
from postroom.extensions.flows.messages import FlowNotification
from postroom.extensions.results.argument_hashes import ARGUMENTS
from postroom.extensions.results.results import Results, results
from postroom.extensions.results.states import FlowState, StepState
from postroom.operate.events import flows
from postroom.operate.events.flow_details import inspect_flow
from postroom.testing import faults
from postroom.testing.room import Room
from tests.cleaning import clean_up

Entry = import_module("ledger.models").Entry
Deposit = import_module("ledger.queues").Deposit
book = import_module("ledger.workers").book

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.databases("sqlite", "postgres", "mariadb")]


@pytest.fixture(autouse=True, params=["in the broker", "in Django's database"])
def _kept(request: pytest.FixtureRequest, postroom: Room) -> Iterator[None]:
    (settings.BASE_DIR / "runs").unlink(missing_ok=True)
    table = broker().results
    if request.param != "in the broker":
        broker().results = None
    yield
    broker().results = table


@pytest.fixture
def own_queues() -> Iterator[None]:
    """A test may declare some."""
    snapshot = runtime.swap(runtime.current().copy())
    yield
    runtime.swap(snapshot)


def entries() -> list[int]:
    return sorted(Entry.objects.values_list("number", flat=True))


def left_over() -> int:
    with connection.cursor() as cursor:
        cursor.execute("SELECT count(*) FROM postroom_results WHERE step NOT IN ('', %s)", [ARGUMENTS])
        return int(cursor.fetchone()[0])


@pytest.mark.medium
def test_each_effect_comes_to_be_once(postroom: Room) -> None:
    order = [Deposit(1, "fail"), Deposit(2), Deposit(3, "fail"), Deposit(4, "retry")]
    for seed in range(3):
        (settings.BASE_DIR / "runs").unlink(missing_ok=True)
        Entry.objects.all().delete()
        with transaction.atomic():
            queue_json_publish("orders", order)
        with faults(twice=0.3, late=0.2, out_of_order=0.2, crash_after_effect=0.3, seed=seed):
            assert postroom.drain(raises=False).buried == 0
        assert entries() == [1, 2, 3, 4, 10]
        assert left_over() == 0


@pytest.mark.medium
def test_what_a_cancelled_flow_has_done_once_is_forgotten(
    postroom: Room, monkeypatch: pytest.MonkeyPatch, own_queues: None
) -> None:
    @flow("bookings")
    def wait(run: Run, number: int) -> None:
        run.once(book, Deposit(number))
        run.wait_for("paid")

    event = queue_json_publish("bookings", 1)
    postroom.drain()
    assert cancel_event("bookings", event)
    now = time.time() + 401 * 86400
    monkeypatch.setattr("postroom.extensions.results.cleanup.time", SimpleNamespace(time=lambda: now))
    assert left_over() > 0
    clean_up()
    assert left_over() == 0


@pytest.mark.medium
def test_one_transaction_cancels_a_flow_and_starts_its_id_again(postroom: Room, own_queues: None) -> None:
    @flow("bookings")
    def wait(run: Run, number: int) -> None:
        run.once(book, Deposit(number))
        run.wait_for("paid")

    for number in (1, 2):
        with transaction.atomic():
            cancel_event("bookings", "7")
            queue_json_publish("bookings", number, event_id="7")
            if number == 2:
                notify_flow("bookings", "7", "paid")
        postroom.drain()
    assert (entries(), event_status("bookings", "7").phase) == ([1, 2], "succeeded")
    assert left_over() == 0


def test_a_notification_is_part_of_the_transaction(postroom: Room) -> None:
    with transaction.atomic():
        notify_flow("orders", "1", "paid")
        transaction.set_rollback(True)
    assert postroom.published("orders.steps") == []


@pytest.mark.medium
def test_flows_are_listed_from_this_database() -> None:
    checkpoints = results("orders")
    checkpoints.set_own("order-1", FlowState.SLEEPING, "", b"5e9")
    checkpoints.add("order-1", "pay", 0, StepState.DONE, "ledger:pay 1", b'"paid"')
    checkpoints.add("order-1", "pack", 0, StepState.STARTED, "ledger:pack 1", b"3")
    checkpoints.add("order-1", "pack", 2, StepState.DONE, "", b"1")
    assert flows.count_flows(broker(), ["orders"]) == {"orders": {"sleeping": 1}}
    (flow,) = flows.flows_by_state(broker(), "orders", 10)
    assert flow == flows.find_flow(broker(), "orders", "order")
    flow_details = inspect_flow(broker(), "orders", "order-1")
    assert flow_details is not None
    step_summaries = [(step.name, step.state, step.result, step.done, step.items) for step in flow_details.steps]
    assert step_summaries == [("pay", "done", '"paid"', None, None), ("pack", "begun", "", 1, 3)]


@pytest.mark.medium
def test_a_step_inside_a_transaction_is_refused(postroom: Room) -> None:
    queue = f"careless-{new_id()}"

    @flow(queue)
    def careless(run: Run, number: int) -> None:
        with transaction.atomic():
            run.step(int, number)

    queue_json_publish(queue, 7)
    with pytest.raises(DeclarationError, match=r"called a step inside atomic\(\)"):
        postroom.drain()


def test_what_the_database_refuses_is_buried(postroom: Room) -> None:
    for flow_id in ("order\0", "x" * 200):  # other programs can publish this
        queue_json_publish("orders.steps", FlowNotification(flow_id, "paid", None))
    refuses = broker().results is None and connection.vendor == "postgresql"
    assert postroom.drain(raises=False).buried == (2 if refuses else 0)


def test_without_the_table_no_flow_begins(postroom: Room) -> None:
    if broker().results is not None:
        return
    queue_json_publish("orders", [Deposit(1)])
    with connection.schema_editor() as editor:
        editor.alter_db_table(Result, "postroom_results", "away")
    try:
        with pytest.raises(PostroomError, match=r"manage\.py migrate --database default"):
            postroom.drain(raises=False)
    finally:
        with connection.schema_editor() as editor:
            editor.alter_db_table(Result, "away", "postroom_results")
    assert postroom.drain().buried == 0
    assert entries()


@pytest.mark.usefixtures("own_queues")
def test_what_the_first_release_has_committed_does_not_run_again(postroom: Room) -> None:
    """Its consumer has died after the step's transaction, and before the checkpoint."""

    def enter(number: int) -> int:
        Entry.objects.create(number=number)
        return number

    @flow("released")
    def enter_both(run: Run, number: int) -> list[int]:
        return [run.once(enter, number), run.once(enter, number + 1)]

    committed = Results(runtime.current().database.results(None), "released")
    committed.add("order-7", enter.__qualname__, 0, StepState.STARTED, " f26a37b367c39621ad33ad95", b"7", 3600)
    results("released").set_own("order-7", FlowState.RUNNING, "@1.0", b"null")
    broker().publish("released", [Message("order-7", b"7", {}, 1.0)], 0, 30)
    postroom.drain()
    assert entries() == [8]
    assert results("released").one("order-7").body == b"[7,8]"
    assert left_over() == 0


@pytest.mark.medium
def test_a_key_stays_reserved_although_the_transaction_of_its_step_is_rolled_back(
    postroom: Room, own_queues: None
) -> None:
    keys: list[str] = []

    def pay(cents: int) -> None:
        with transaction.atomic():
            keys.append(idempotency_key())
            raise ConnectionError

    @flow(Queue("payments", int, max_attempts=2))
    def sell(run: Run, order: int) -> None:
        run.step(pay, 5 if keys else 100)

    event = queue_json_publish("payments", 7)
    postroom.drain(raises=False)
    assert "FlowChanged" in str(event_status("payments", event).error)
    assert len(keys) == 1


@pytest.mark.parametrize(("commits", "state", "booked"), [(True, "dead", [100]), (False, "done", [5, 100])])
def test_a_call_that_is_added_before_an_unfinished_once_never_gets_its_result(
    postroom: Room, own_queues: None, commits: bool, state: str, booked: list[int]
) -> None:
    deployed: list[bool] = []

    def fail() -> None:
        raise ConnectionError

    def enter(number: int) -> None:
        Entry.objects.create(number=number)
        if not deployed:
            deployed.append(True)
            transaction.on_commit(fail) if commits else fail()

    @flow(Queue("entries", int, max_attempts=2))
    def sell(run: Run, order: int) -> None:
        for number in (5, 100) if deployed else (100,):
            run.once(enter, number)

    event = queue_json_publish("entries", 7)
    postroom.drain(raises=False)
    assert (event_status("entries", event).state, entries()) == (state, booked)


def test_reserving_a_key_leaves_no_connection_open(postroom: Room, own_queues: None) -> None:
    """Django's pool would never get it back."""
    opened: list[Any] = []

    def note(connection: Any, **_: object) -> None:
        opened.append(connection)

    flow("payments")(lambda run: run.step(idempotency_key))
    queue_json_publish("payments", None)
    connection_created.connect(note)
    postroom.drain()
    assert [each for each in opened if each is not connections[each.alias] and each.connection is not None] == []
