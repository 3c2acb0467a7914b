"""Tests which jobs an erasure takes for the customer's, and what it says about those that it cannot decide."""

from pathlib import Path

import pytest

from postroom import Drop, Run, configure, erase, flow, job, notify_flow, write_output
from postroom.base.settings import HistoryOptions
from postroom.base.wire.states import CancelOutcome
from postroom.core.history import packing
from postroom.core.history.recorder import HistoryRecorder, RecordOptions
from postroom.core.history.store import store_of
from postroom.core.queues.detail_rules import detail_rules_of
from postroom.core.queues.registry import assignments
from postroom.core.runtime.runtime import broker, current
from postroom.extensions.results.results import results
from postroom.extensions.results.searched_rows import scan_rows
from postroom.extensions.results.states import ResultState
from postroom.testing.room import Room

pytestmark = pytest.mark.usefixtures("own_registry")

NAMES = {1: "Ada", 2: "Bob", 3: "Eve"}


@pytest.fixture(autouse=True)
def history_with_details(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, postroom: Room) -> None:
    """Makes a drain record the details of jobs in a file, as a worker does."""

    def make_recorder(store, _, release, *, has_thread):
        options = {name: RecordOptions(detail_rules_of(each), each.role) for name, each in assignments().items()}
        return HistoryRecorder(store, options, release, has_thread=has_thread)

    history = HistoryOptions(url=f"sqlite:///{tmp_path}/history.db")
    monkeypatch.setattr(type(current().workers), "history_options", lambda *_: history)
    monkeypatch.setattr("postroom.testing.drain.HistoryRecorder", make_recorder)


def greet(customer_id: int) -> str:
    write_output(NAMES[customer_id])
    return NAMES[customer_id]


def declare_job(name: str):
    @job(name, keep_results=3600)
    def greet_and_keep(customer_id: int) -> str:
        return greet(customer_id)

    return greet_and_keep


def stored_names() -> set[str]:
    stored = b"".join(each.row.body for each in scan_rows(broker().results))
    return {name for name in NAMES.values() if f'"{name}"'.encode() in stored}


@pytest.mark.parametrize("customer", [1, 2])
def test_a_job_of_another_customer_with_the_same_id_is_kept(postroom: Room, customer: int) -> None:
    configure(keep_details="ids")
    export = declare_job("export")
    for each in (1, 2):
        export.with_options(job_id="export").enqueue(each)
        postroom.drain()
    assert erase(f"customer_id={customer}").left == []
    assert stored_names() == ({"Bob"} if customer == 1 else set())
    assert [each.fields for each in store_of(broker()).find() if each.fields] == [
        {"customer_id": [str(3 - customer)]}
    ]


def test_a_job_that_a_found_job_has_only_enqueued_is_kept(postroom: Room) -> None:
    configure(keep_details="ids")
    welcome = declare_job("welcome")

    @job("invite")
    def invite(customer_id: int) -> None:
        welcome.enqueue(2)

    invite.enqueue(1)
    postroom.drain()
    assert erase("customer_id=1").counts == {"attempts in the history of invite": 1}
    assert stored_names() == {"Bob"}


def test_the_steps_of_a_flow_for_many_customers_are_kept_and_reported(postroom: Room) -> None:
    configure(keep_details="ids")

    @flow("bill")
    def bill(run: Run, customer_id: int) -> str:
        return run.step(greet, customer_id)

    @flow("bill_all")
    def bill_all(run: Run, customer_id: list[int]) -> None:
        run.each(bill, customer_id)

    flow_id = bill_all.enqueue([1, 2, 3])
    postroom.drain()
    (left,) = erase("customer_id=1").left
    assert f"{flow_id} of bill_all may work for others too, so Postroom has kept the data of 2 steps" in left
    assert stored_names() == {"Bob", "Eve"}
    erase(flow_id)
    assert stored_names() == set()


def test_a_flow_that_keeps_the_result_of_a_found_step_is_reported(postroom: Room) -> None:
    configure(keep_details="ids")

    @flow("bill")
    def bill(run: Run, customer_id: int) -> str:
        return run.step(greet, customer_id)

    @flow("monthly")
    def monthly(run: Run, month: int) -> list[str]:
        return run.each(bill, [1, 2])

    flow_id = monthly.enqueue(7)
    postroom.drain()
    (left,) = erase("customer_id=1").left
    assert f"{flow_id} of monthly does not contain the value" in left
    assert monthly.result(flow_id) == ["Ada", "Bob"]


def test_a_duplicate_does_not_hide_the_steps_of_a_flow(postroom: Room) -> None:
    @flow("child")
    def child(run: Run) -> str:
        return run.step(greet, 1)

    @flow("parent")
    def parent(run: Run, plan: int) -> str:
        run.step(child)
        run.wait_for("paid")
        return "ada@example.com"

    for _ in range(2):
        parent.with_options(job_id="one").enqueue(7)
        postroom.drain()
    notify_flow(parent, "one", "paid")
    postroom.drain()
    assert erase("ada@example.com").left == []
    assert stored_names() == set()


def test_a_flow_that_loses_the_value_as_it_ends_is_found_again(postroom: Room) -> None:
    configure(keep_details="nothing")

    @flow("trial")
    def trial(run: Run, customer_id: int) -> None:
        run.step(greet, customer_id)
        run.wait_for("paid")

    trial.enqueue(1)
    postroom.drain()
    assert "must end first" in erase("customer_id=1").left[0]
    assert erase("customer_id=2", dry_run=True).counts == {}
    postroom.drain()
    assert stored_names() == {"Ada"}
    assert erase("customer_id=1").left == []
    assert list(scan_rows(broker().results)) == []


def test_a_job_that_has_started_is_found_again_after_its_end(postroom: Room, monkeypatch) -> None:
    configure(keep_details="nothing")
    export = declare_job("export")
    job_id = export.enqueue(1)
    with monkeypatch.context() as patch:
        patch.setattr(broker(), "cancel", lambda *_, **__: CancelOutcome.TOO_LATE)
        assert "had started" in erase("customer_id=1").left[0]
    postroom.drain()
    assert export.result(job_id) == "Ada"
    assert list(export.output(job_id))
    assert erase("customer_id=1").left == []
    assert list(scan_rows(broker().results)) == []


@pytest.mark.medium
def test_more_jobs_do_not_read_the_history_more_often(postroom: Room, monkeypatch) -> None:
    configure(keep_details="ids")
    export = declare_job("export")
    export.enqueue_many([(1,)] * 2 + [(2,)] * 150)
    postroom.drain()
    unpack = packing.unpack
    reads = []
    monkeypatch.setattr(packing, "unpack", lambda *arguments: reads.append(1) or unpack(*arguments))
    assert erase("customer_id=1").counts["results and checkpoints of export"] == 2
    reads_for_two = len(reads)
    reads.clear()
    assert erase("customer_id=2").counts["results and checkpoints of export"] == 150
    assert 0 < len(reads) <= reads_for_two


@pytest.mark.parametrize(
    ("value", "is_found"),
    [
        ("customer.id=1", True),
        ("id=1", True),
        ("ADA@example.com", True),
        ("sender=ada@example.com", True),
        ("Ada Lovelace", True),
        ("orders=4711", True),
        ("orders=1", False),
        ("da@example.com", False),
    ],
)
def test_a_result_is_found_by_the_arguments_of_its_job(postroom: Room, value: str, is_found: bool) -> None:
    @job(keep_results=3600)
    def export(customer: dict, sender: str, orders: list[int]) -> str:
        return NAMES[customer["id"]]

    export.enqueue({"id": 1, "name": "Ada Lovelace"}, "A. <ada@example.com>", [4711, 4712])
    export.enqueue({"id": 2, "name": "Bob"}, "bob@example.com", [])
    postroom.drain()
    assert "lovelace" not in repr(list(scan_rows(broker().results))).lower()
    assert erase(value).left == []
    assert stored_names() == ({"Bob"} if is_found else {"Ada", "Bob"})


def test_a_flow_and_output_without_a_result_are_found_by_their_arguments(postroom: Room) -> None:
    @flow
    def onboard(run: Run, customer_id: int) -> str:
        return run.step(greet, customer_id)

    @job(keep_results=3600)
    def give_up(customer_id: int) -> None:
        greet(customer_id)
        raise Drop("it is too late")

    for declared in (onboard, give_up):
        declared.enqueue(1)
        declared.enqueue(2)
    postroom.drain()
    assert erase("customer_id=1").left == []
    assert stored_names() == {"Bob"}


def test_a_result_is_not_found_by_the_arguments_of_an_earlier_job_with_its_id(postroom: Room) -> None:
    export = declare_job("export")
    for customer_id in (1, 2):
        export.with_options(job_id="export").enqueue(customer_id)
        postroom.drain()
    erase("customer_id=1")
    assert stored_names() == {"Bob"}
    erase("customer_id=2")
    assert stored_names() == set()


def test_a_result_of_an_earlier_release_is_reported_until_it_is_gone(postroom: Room) -> None:
    declare_job("export")
    results("export").set_own("old-export", ResultState.DONE, "", b'"Ada"', 3600)
    results("export").set_own("empty", ResultState.DONE, "", b"null", 3600)
    (sentence,) = erase("customer_id=1").left
    assert "1 result of export" in sentence
    erase("old-export")
    assert erase("customer_id=1").left == []
