"""The id of a cancelled flow starts a new flow."""

import time
from contextlib import suppress

import pytest

from postroom import Drop, JobCancelled, flow, idempotency_key, list_flows, notify_flow, write_output
from postroom.base.wire.message import Message
from postroom.core.runtime.runtime import broker
from postroom.extensions.flows.later_starts import MAX_PARKED
from postroom.extensions.flows.machine import token_of
from postroom.extensions.flows.messages import FlowCancellation, message_for
from postroom.extensions.flows.record import PARKED
from postroom.extensions.flows.store import FlowStore
from postroom.extensions.results.states import FlowState
from postroom.operate.events.cancel import purge_dead_letters
from postroom.operate.events.dead import drop_dead_letters
from tests.extensions.flows.effects import broken, do, effects, requeue

ID = "customer-7"
DAY = 86400
keys = []


def bill(plan):
    keys.append(idempotency_key())
    write_output(f"billed {plan}")
    return do(f"bill {plan}")


@pytest.fixture
def subscription(postroom):
    """A flow whose compensation lasts until it is notified of ``refunded``."""
    keys.clear()

    @flow
    def subscription(run, plan: str) -> str:
        write_output(f"began {plan}")
        run.step(bill, plan)
        try:
            return f"{plan} {run.wait_for('paid', timeout=30 * DAY)}"
        except JobCancelled:
            run.wait_for("refunded")
            run.step(do, f"refund {plan}")
            raise

    subscription.with_options(job_id=ID).enqueue("basic")
    postroom.advance(1)
    return subscription


def subscribe(subscription, plan, **options):
    subscription.with_options(job_id=ID, **options).enqueue(plan)


def refund(postroom):
    notify_flow("subscription", ID, "refunded")
    postroom.advance(1)


def publish(queue, message):
    broker().publish(queue, [message], 0, 30)


@pytest.mark.parametrize("is_cleaning_up", [False, True])
def test_the_new_flow_has_its_own_steps_keys_output_and_result(postroom, subscription, is_cleaning_up):
    assert subscription.cancel(ID) is True
    if not is_cleaning_up:
        refund(postroom)
        assert subscription.status(ID).phase == "cancelled"
    subscribe(subscription, "pro")
    assert subscription.status(ID).phase == "ready"
    if is_cleaning_up:
        postroom.advance(DAY)
        assert (effects, subscription.status(ID).phase) == (["bill basic"], "ready")
        refund(postroom)
    notify_flow(subscription, ID, "paid", "by card")
    assert subscription.result(ID) == "pro by card"
    assert effects == ["bill basic", "refund basic", "bill pro"]
    assert len(set(keys)) == 2
    assert [chunk.value for chunk in subscription.output(ID)] == ["began pro", "billed pro"]


@pytest.mark.parametrize("is_cleaning_up", [False, True])
def test_the_new_flow_gets_only_the_notifications_that_follow_its_enqueue(postroom, subscription, is_cleaning_up):
    subscription.cancel(ID)
    if not is_cleaning_up:
        refund(postroom)
    notify_flow(subscription, ID, "paid", "for the old plan")
    subscribe(subscription, "pro", delay=60)
    notify_flow(subscription, ID, "paid", "for the new plan")
    postroom.advance(1)
    if is_cleaning_up:
        postroom.advance(120)
        refund(postroom)
    assert subscription.result(ID) == "pro for the new plan"


def test_a_notification_that_the_compensation_has_taken_is_not_passed_on(postroom, subscription):
    subscription.cancel(ID)
    subscribe(subscription, "pro")
    refund(postroom)
    subscription.cancel(ID)
    postroom.advance(DAY)
    assert effects == ["bill basic", "refund basic", "bill pro"]


@pytest.mark.parametrize("delay", [0, 30 * DAY])
@pytest.mark.parametrize("is_cleaning_up", [False, True])
@pytest.mark.parametrize("is_delivered", [False, True])
def test_a_second_cancellation_hits_the_flow_that_waits(postroom, subscription, is_delivered, is_cleaning_up, delay):
    subscription.cancel(ID)
    if not is_cleaning_up:
        refund(postroom)
    subscribe(subscription, "pro", delay=delay)
    if is_delivered and (is_cleaning_up or delay):
        postroom.advance(1)
    assert [subscription.cancel(ID), subscription.cancel(ID)] == [True, False]
    refund(postroom)
    postroom.advance(40 * DAY)
    assert (effects, subscription.status(ID).phase) == (["bill basic", "refund basic"], "cancelled")
    subscribe(subscription, "premium")
    postroom.advance(1)
    assert effects[2:] == ["bill premium"]


def test_a_start_that_overtakes_the_signal_of_the_cancellation_runs(postroom, subscription):
    subscribe(subscription, "duplicate")
    signal = message_for(FlowCancellation(ID, repeat=True))
    subscribe(subscription, "pro")
    subscribe(subscription, "another duplicate")
    postroom.advance(1)
    publish("subscription.signals", signal)
    refund(postroom)
    publish("subscription.signals", signal)
    postroom.advance(DAY)
    assert effects == ["bill basic", "refund basic", "bill pro"]
    assert [each.cancelling for each in list_flows(subscription)] == [False]


def test_no_start_from_before_the_cancellation_revives_the_flow(postroom, subscription):
    first = FlowStore("subscription").load(ID).record.event
    subscribe(subscription, "duplicate")
    subscription.cancel(ID)
    for _ in range(2):  # once during the compensation, and once after it
        publish("subscription", first)
        refund(postroom)
    assert (effects, subscription.status(ID).phase) == (["bill basic", "refund basic"], "cancelled")
    broken.add("bill pro")
    subscribe(subscription, "pro")
    postroom.drain(raises=False)
    broken.clear()
    publish("subscription", first)
    postroom.advance(1)
    assert (len(effects), subscription.status(ID).phase) == (2, "dead")


def test_a_stalled_cleanup_deletes_nothing_of_the_new_flow(postroom, subscription):
    store = FlowStore("subscription")
    subscription.cancel(ID)
    refund(postroom)
    ended = store.load(ID)
    subscribe(subscription, "pro")
    postroom.advance(1)
    store.clean_up(ID, ended)
    notify_flow(subscription, ID, "paid", "by card")
    assert subscription.result(ID) == "pro by card"
    assert effects.count("bill pro") == 1


def test_the_copies_of_a_start_cannot_take_the_flow_over_from_each_other(postroom, subscription):
    store = FlowStore("subscription")
    subscription.cancel(ID)
    subscribe(subscription, "pro")
    postroom.advance(1)
    for _ in range(2):
        store.start_next(ID, store.load(ID))
    first, second = broker().peek("subscription", 2)
    assert token_of(first) != token_of(second)


@pytest.mark.parametrize(
    "repair",
    [
        lambda: requeue("subscription"),
        lambda: drop_dead_letters(broker(), ["subscription"], lambda _: True),
        lambda: purge_dead_letters(broker(), "subscription"),
    ],
    ids=["requeue", "drop", "purge"],
)
def test_the_new_flow_begins_when_a_dead_compensation_is_dealt_with(postroom, subscription, repair):
    broken.add("refund basic")
    subscription.cancel(ID)
    subscribe(subscription, "pro")
    notify_flow(subscription, ID, "refunded")
    postroom.drain(raises=False)
    assert (effects, subscription.status(ID).phase) == (["bill basic"], "dead")
    broken.clear()
    repair()
    postroom.advance(1)
    assert (effects[-1], subscription.status(ID).phase) == ("bill pro", "waiting")


def test_a_start_expires_while_it_waits(postroom, subscription):
    subscription.cancel(ID)
    subscribe(subscription, "pro", expires=60)
    postroom.advance(120)
    refund(postroom)
    assert (effects, subscription.status(ID).phase) == (["bill basic", "refund basic"], "cancelled")


def test_only_the_latest_duplicates_are_kept(postroom, subscription):
    for _ in range(MAX_PARKED + 3):
        subscribe(subscription, "duplicate")
    postroom.advance(1)
    assert len(FlowStore("subscription").results.read_items(ID, PARKED)) == MAX_PARKED


def test_the_timer_and_the_items_of_the_first_flow_leave_the_second_alone(postroom):
    @flow
    def trial(run, days: int) -> list[str]:
        with suppress(JobCancelled):
            run.sleep(days * DAY)
        return run.each(do, [f"after {days}"])

    for days in (1, 3):
        trial.cancel(ID)
        trial.with_options(job_id=ID).enqueue(days)
        postroom.advance(1)
    postroom.advance(2 * DAY)
    assert trial.status(ID).phase == "sleeping"
    assert trial.result(ID) == ["after 3"]


def test_a_dropped_flow_frees_its_id(postroom):
    @flow
    def sell(run, item: str):
        run.step(do, item)
        run.sleep(10)
        raise Drop("it is sold out")

    for item in ("first", "duplicate"):
        sell.with_options(job_id=ID).enqueue(item)
    postroom.drain()
    sell.with_options(job_id=ID).enqueue("second")
    postroom.drain()
    assert effects == ["first", "second"]


def test_a_flow_that_release_0_11_has_cancelled_frees_its_id(postroom):
    sell = flow("sell")(lambda run, item: run.step(do, item))
    first = Message(ID, b'"first"', {}, time.time() - 60)
    FlowStore("sell").results.add(ID, "", 0, FlowState.CANCELLED, "lease/timer", b"null", DAY, at=time.time() - 30)
    publish("sell", first)
    postroom.drain()
    assert effects == []
    sell.with_options(job_id=ID).enqueue("second")
    assert sell.result(ID) == "second"
