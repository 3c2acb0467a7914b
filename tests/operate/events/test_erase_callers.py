"""Tests erasing from Python, where the caller is usually a job that has the value among its arguments."""

import asyncio
from functools import partial

import pytest

from postroom import Erased, Run, aerase, configure, erase, flow, job, list_flows
from postroom.core.runtime.runtime import broker
from postroom.errors import PostroomError
from postroom.operate.events.audit import audit_entries
from postroom.testing.room import Room

pytestmark = pytest.mark.usefixtures("own_registry")

ADA = "ada@example.com"
EVE = "eve@example.com"


def forget(email: str) -> list[str]:
    return erase(email).left


def say_goodbye(email: str) -> str:
    return "goodbye"


def test_erase_answers_and_is_audited_without_the_value(postroom: Room) -> None:
    @job("mail")
    def mail(to: str) -> None: ...

    mail.enqueue_many([(ADA,), (EVE,)])
    assert erase(ADA, dry_run=True).counts == {"ready events of mail": 1}
    assert audit_entries(broker(), 9) == []
    assert asyncio.run(aerase(ADA, reason=f"{ADA} has asked")) == Erased({"ready events of mail": 1}, [])
    (entry,) = audit_entries(broker(), 9)
    assert (entry.action, entry.what) == ("erase", "erased a value: ready events of mail (1)")
    assert entry.reason == "[erased] has asked"
    assert postroom.drain().done == 1
    with pytest.raises(PostroomError, match="user_id=7"):
        erase(7)  # type: ignore[arg-type]


@pytest.mark.parametrize("is_async", [False, True])
def test_a_job_in_a_drain_erases_a_prefetched_job_and_keeps_the_order_of_the_others(
    postroom: Room, is_async: bool
) -> None:
    answers: list[Erased] = []
    sent: list[str] = []

    @job("mail")
    def mail(to: str) -> None:
        sent.append(to)

    def delete(email: str) -> None:
        answers.append(erase(email))

    async def delete_async(email: str) -> None:
        answers.append(await aerase(email))

    delete_account = job("delete")(delete_async if is_async else delete)
    delete_account.enqueue(ADA)
    mail.enqueue_many([(EVE,), (ADA,), ("bob@example.com",)])
    postroom.drain()
    assert answers == [Erased({"ready events of mail": 1}, [])]
    assert sent == [EVE, "bob@example.com"]
    assert audit_entries(broker(), 9)[0].who == "job delete"
    assert erase(ADA, dry_run=True).counts == {}


@pytest.mark.parametrize("options", [{"keep_details": True}, {"search_by": ["email"]}], ids=str)
def test_a_job_is_told_that_the_history_will_keep_its_own_arguments(postroom: Room, options) -> None:
    answers: list[Erased] = []

    @job("delete", **options)
    def delete_account(email: str) -> None:
        answers.append(erase(email))

    delete_account.enqueue(ADA)
    postroom.drain()
    (left,) = answers[0].left
    assert "A job of delete has called erase, and the history may record the value" in left


@pytest.mark.parametrize(
    ("level", "options", "value", "is_told"),
    [
        ("ids", {}, "4711", True),
        ("ids", {}, ADA, False),
        ("failures", {}, ADA, False),
        ("all", {}, ADA, True),
        ("all", {"keep_details": False}, "4711", False),
    ],
)
def test_a_job_is_told_what_the_projects_setting_may_keep(postroom, level, options, value, is_told):
    configure(keep_details=level)
    answers = []

    @job("delete", **options)
    def delete_account(user: int, email: str) -> None:
        answers.append(erase(value))

    delete_account.enqueue(4711, ADA)
    postroom.drain()
    assert any("keep_details=False" in text for text in answers[0].left) == is_told


def test_the_flows_that_wait_for_the_caller_go_on_and_another_is_cancelled(postroom: Room) -> None:
    @flow("trial")
    def trial(run: Run, email: str) -> None:
        run.wait_for("paid")

    @flow("clean")
    def clean_up(run: Run, email: str) -> list[str]:
        left, _ = run.all(partial(forget, email), partial(say_goodbye, email))
        return left

    @flow("close")
    def close_account(run: Run, email: str) -> list[list[str]]:
        first = run.step(clean_up, email)
        run.sleep(60)
        return [first, run.step(forget, email)]

    trial.enqueue(ADA)
    postroom.drain()
    (first,), second = close_account.result(close_account.enqueue(ADA))
    assert "1 flow of trial must end first" in first
    assert second == []
    assert [each for each in list_flows("trial") if each.state == "waiting"] == []
    # The caller has ended since, and its result is found by its argument.
    assert erase(ADA).counts == {"results and checkpoints of close": 1}
    assert erase(ADA, dry_run=True).counts == {}
