"""``formerly``, and jobs that move into or out of a shared queue."""

import json
import re
from textwrap import dedent

import pytest

from postroom import Queue, Run, flow, job
from postroom.base.wire.message import Message
from postroom.core.queues.registry import former_names
from postroom.errors import DeclarationError
from testbed.waiting import TIMEOUT
from tests.core.consumer.conftest import anywhere, stage

__all__ = ["anywhere", "stage"]

pytestmark = pytest.mark.usefixtures("own_registry")

APP = "tests.apps.renamed"
PREAMBLE = f"""
import json, time
from postroom import *
from postroom.sqlalchemy import create_tables
from {APP} import *
create_tables(engine)
ids_file = folder() / "ids"
ids = json.loads(ids_file.read_text()) if ids_file.exists() else {{}}
"""
OLD = ""
NEW = "1"


def run(stage, release, code):
    """Runs code in a web process of this release. ``ids`` is a dict that lasts from one to the next."""
    script = f"{PREAMBLE}\n{dedent(code)}\nids_file.write_text(json.dumps(ids))"
    assert stage.fork("-c", script, DEPLOYED=release).wait(2 * TIMEOUT) == 0, stage.log()


def command(stage, release, *arguments):
    assert stage.fork("-m", "postroom", *arguments, "--app", APP, DEPLOYED=release).wait(TIMEOUT) == 0, stage.log()


def start_worker(stage):
    stage.fork("-m", "postroom", "worker", "--app", APP, DEPLOYED=NEW)


def test_a_job_or_a_flow_may_have_several_former_names():
    job("bill", formerly=["invoice", "partner/charge"])(lambda: None)

    @flow(formerly="month_end")
    def close(run: Run) -> None: ...

    assert former_names() == {"invoice": "bill", "partner/charge": "bill", "month_end": "close"}


def test_a_job_with_an_order_is_told_to_keep_its_name():
    with pytest.raises(DeclarationError, match=r'order_by.*@job\("invoice"\)'):
        job("bill", formerly="invoice", order_by="account")(lambda account: None)
    with pytest.raises(DeclarationError, match=r'order_by.*@job\("invoice"\)'):
        job("bill", formerly="invoice", queue=Queue("ledger", order_by="account"))(lambda account: None)


def test_a_flow_with_a_limit_is_told_to_keep_its_name():
    with pytest.raises(DeclarationError, match=r'limit.*@flow\("month_end"\)'):
        flow("close", formerly="month_end", limit=1)(lambda run: None)


@pytest.mark.parametrize("second", [{"name": "invoice"}, {"name": "charge", "formerly": "invoice"}])
def test_a_former_name_cannot_be_given_to_a_later_job(second):
    job("bill", formerly="invoice")(lambda: None)
    with pytest.raises(DeclarationError, match="'invoice' is claimed twice"):
        job(**second)(lambda: None)


def test_the_name_of_a_shared_queue_is_no_former_name():
    job("charge", queue="partner")(lambda: None)
    with pytest.raises(DeclarationError, match='write formerly="partner/JOB"'):
        job("bill", formerly="partner")(lambda: None)


@pytest.mark.slow
def test_the_calls_of_renamed_and_moved_jobs_run_and_are_found_by_their_ids(anywhere):
    run(
        anywhere,
        OLD,
        """
        set_tenant("acme")
        for kind, declared in JOBS.items():
            ids[kind] = {
                "ready": declared.enqueue(1),
                "delayed": declared.with_options(delay=2, job_id="order-2").enqueue(2),
                "cancelled": declared.with_options(delay=600, job_id="order-3").enqueue(3),
                "replaced": declared.with_options(delay=600, job_id="order-4").enqueue(0),
            }
        """,
    )
    run(
        anywhere,
        NEW,
        """
        set_tenant("acme")
        for kind, declared in JOBS.items():
            assert declared.status(ids[kind]["cancelled"]).phase == "scheduled", kind
            assert declared.cancel("order-3") is True, kind
            assert declared.status(ids[kind]["cancelled"]).phase == "cancelled", kind
            declared.with_options(job_id="order-4", replace=True).enqueue(4)
        """,
    )
    start_worker(anywhere)
    run(
        anywhere,
        NEW,
        """
        set_tenant("acme")
        for kind, declared in JOBS.items():
            for n, call in ((1, "ready"), (2, "delayed"), (4, "replaced")):
                assert declared.result(ids[kind][call], timeout=90) == n, (kind, call)
            assert declared.status("order-2").phase == declared.status("order-4").phase == "succeeded", kind
        """,
    )
    assert sorted(anywhere.ns()) == [1] * 5 + [2] * 5 + [4] * 5
    ids = json.loads((anywhere.folder / "ids").read_text())
    seen_ids = {effect["id"] for effect in anywhere.effects("end")}
    assert {calls[call] for calls in ids.values() for call in ("ready", "delayed")} <= seen_ids


@pytest.mark.slow
def test_a_backlog_behind_the_limit_of_a_former_name_is_forwarded(anywhere):
    run(anywhere, OLD, 'for _ in range(100): JOBS["renamed"].enqueue(1)')
    start_worker(anywhere)
    anywhere.until(lambda: len(anywhere.ns()) >= 100)
    assert len({effect["id"] for effect in anywhere.effects("end")}) == len(anywhere.ns()) == 100


@pytest.mark.slow
def test_a_renamed_flow_finishes_with_the_calls_of_its_renamed_jobs(anywhere):
    run(anywhere, OLD, 'books.with_options(job_id="march").enqueue(10); ids["doomed"] = approval.enqueue()')
    old_worker = anywhere.fork("-m", "postroom", "worker", "--app", APP, "--exclude", "held")
    run(
        anywhere,
        OLD,
        """
        while {books.status("march").phase, approval.status(ids["doomed"]).phase} != {"waiting"}:
            time.sleep(0.1)
        """,
    )
    anywhere.stop(old_worker)
    run(anywhere, OLD, 'ids["unstarted"] = approval.enqueue()')
    start_worker(anywhere)
    run(
        anywhere,
        NEW,
        """
        books.with_options(job_id="march").enqueue(50)
        notify_flow(books, "march", "approved", 100)
        notify_flow(approval, ids["unstarted"], "approved", 7)
        assert approval.cancel(ids["doomed"]) is True
        assert books.result("march") == 123
        assert approval.result(ids["unstarted"]) == 7
        while approval.status(ids["doomed"]).phase != "cancelled":
            time.sleep(0.1)
        """,
    )
    anywhere.until(lambda: "has begun under the name 'month_end'" in anywhere.log())
    assert sorted(anywhere.ns()) == [10, 11, 12]


@pytest.mark.slow
def test_an_id_that_has_run_once_under_the_old_name_keeps_its_result_and_does_not_run_again(stage):
    run(stage, OLD, 'charge.with_options(job_id="order-1").enqueue(1)')
    command(stage, OLD, "worker", "--until-empty")
    run(stage, NEW, 'charge.with_options(job_id="order-1").enqueue(2); charge.enqueue(3)')
    command(stage, NEW, "worker", "--until-empty")
    run(stage, NEW, 'assert charge.result("order-1") == 1; assert charge.cancel("order-1") is False')
    assert stage.ns() == [1, 3]


@pytest.mark.slow
def test_the_pauses_of_the_old_name_hold_for_the_new_one(stage):
    run(stage, OLD, 'JOBS["renamed"].set_limits(key=1, paused=True); JOBS["renamed"].enqueue(1); charge.enqueue(2)')
    command(stage, OLD, "pause", "debit")
    run(stage, NEW, 'JOBS["renamed"].enqueue(1); charge.enqueue(3); JOBS["renamed"].enqueue(4)')
    start_worker(stage)
    stage.until(lambda: stage.ns() == [4] and stage.empty("invoice"))
    command(stage, NEW, "resume", "debit")
    stage.until(lambda: sorted(stage.ns()) == [2, 3, 4])
    run(stage, NEW, 'JOBS["renamed"].set_limits(key=1, paused=False)')
    stage.until(lambda: sorted(stage.ns()) == [1, 1, 2, 3, 4])


@pytest.mark.slow
def test_a_stored_schedule_and_a_dead_letter_of_the_old_name_run_the_new_job(stage):
    run(stage, OLD, 'schedules.set("often", charge, {"n": 1}, every=1)')
    stage.broker.add_dead("invoice", [Message("failed", b'{"n": 2}', {}, 0.0)])
    start_worker(stage)
    command(stage, NEW, "dead", "requeue", "invoice", "--all")
    stage.until(lambda: set(stage.ns()) == {1, 2})


@pytest.mark.slow
def test_the_dead_letters_of_the_old_name_are_listed(anywhere):
    run(anywhere, OLD, "charge.enqueue(1)")
    anywhere.broker.add_dead("debit", [Message("failed", b'{"n": 2}', {}, 0.0)])
    command(anywhere, NEW, "dead")
    assert re.search(r"^debit +1 ", anywhere.log(), re.MULTILINE), anywhere.log()
