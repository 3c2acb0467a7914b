"""What a pause stops of a flow, and what happens after the resume."""

import pytest

from postroom import AsyncRun, JobCancelled, Run, cancel_event, event_status, flow, job, list_flows, notify_flow
from postroom.core.runtime.runtime import broker
from tests.extensions.flows.effects import effects


def record(name: str) -> None:
    effects.append(name)


def pause(queue: str) -> None:
    effects.append("pause")
    broker().pause(queue)


def mail(name: str) -> None:
    effects.append(name)


def resume_and_drain(postroom, queue):
    broker().resume(queue)
    drained = postroom.drain()
    assert (drained.failed, drained.left) == (0, 0)


def test_a_flow_stops_between_two_steps(postroom):
    @flow("payouts", max_attempts=1)
    async def payouts(run: AsyncRun):
        await run.step(pause, "payouts")
        await run.step(record, "paid")

    flow_id = payouts.enqueue()
    postroom.drain()
    assert effects == ["pause"]
    assert [each.pause for each in list_flows("payouts")] == ["payouts is paused"]
    resume_and_drain(postroom, "payouts")
    assert effects == ["pause", "paid"]
    assert event_status("payouts", flow_id).state == "done"


def test_the_parallel_steps_and_jobs_of_a_child_wait(postroom):
    @job("transfer", max_attempts=1)
    def transfer(name: str) -> None:
        effects.append(name)

    @flow("with_job")
    def with_job(run: Run):
        run.step(pause, "payouts")
        run.step(transfer, "transfer")

    @flow("with_items")
    def with_items(run: Run):
        run.each(record, ["item"])

    @flow("payouts")
    def payouts(run: Run):
        run.all(with_job, with_items)

    payouts.enqueue()
    transfer.enqueue("of somebody else")
    postroom.drain()
    effects_so_far = effects[effects.index("pause") :]
    assert "transfer" not in effects_so_far
    assert "item" not in effects_so_far
    assert "of somebody else" in effects
    assert postroom.drain().left >= 1
    resume_and_drain(postroom, "payouts")
    assert sorted(effects) == ["item", "of somebody else", "pause", "transfer"]


def test_a_paused_key_stops_the_parallel_steps_of_its_flows(postroom):
    @flow("payouts", limit_by="tenant", limit=1)
    def payouts(run: Run, tenant: str):
        if tenant == "a":
            run.step(lambda: payouts.set_limits(key="a", paused=True))
        run.each(record, [tenant])

    payouts.enqueue("a")
    payouts.enqueue("b")
    assert postroom.drain().left == 1
    assert effects == ["b"]
    payouts.set_limits(key="a", paused=False)
    postroom.drain()
    assert effects == ["b", "a"]


@pytest.mark.parametrize("is_parallel", [False, True])
def test_a_job_that_runs_outside_its_queue_respects_its_own_pause(postroom, monkeypatch, is_parallel):
    monkeypatch.setitem(globals(), "mail", job("mail")(mail))

    @flow("shop")
    def shop(run: Run):
        run.step(record, "charged")
        if is_parallel:
            run.each(mail, ["mailed"])
        else:
            run.step(mail, "mailed")

    shop.enqueue()
    broker().pause("mail")
    assert postroom.drain().left == 1
    assert effects == ["charged"]
    resume_and_drain(postroom, "mail")
    assert effects == ["charged", "mailed"]


@pytest.mark.parametrize("happening", ["notification", "timeout", "cancellation"])
def test_what_ends_a_wait_during_a_pause_takes_effect_after_the_resume(postroom, happening):
    @flow("shop")
    def shop(run: Run):
        try:
            outcome = run.wait_for("paid", timeout=60)
        except TimeoutError:
            outcome = "timeout"
        except JobCancelled:
            outcome = "cancellation"
        run.step(record, outcome)

    flow_id = shop.enqueue()
    postroom.drain(timeouts=False)
    broker().pause("shop")
    if happening == "notification":
        notify_flow("shop", flow_id, "paid", "notification")
    elif happening == "cancellation":
        cancel_event("shop", flow_id)
    postroom.drain()
    notify_flow("shop", flow_id, "paid", "too late")
    postroom.drain()
    assert effects == []
    resume_and_drain(postroom, "shop")
    assert effects == [happening]


def test_a_sleep_that_ends_during_the_pause_of_a_parent_continues_after_the_resume(postroom):
    @flow("child")
    def child(run: Run):
        run.step(pause, "parent")
        run.sleep(days=1)
        run.step(record, "awake")

    flow("parent")(lambda run: run.step(child)).enqueue()
    assert postroom.drain().left == 1
    assert effects == ["pause"]
    resume_and_drain(postroom, "parent")
    assert effects == ["pause", "awake"]
