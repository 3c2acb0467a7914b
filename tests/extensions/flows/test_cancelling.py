"""A cancelled flow compensates, and the cancellation reaches its steps, its children and its parent."""

import pytest

from postroom import (
    Bury,
    JobCancelled,
    Progress,
    Queue,
    Retry,
    StepFailed,
    assign_queue,
    cancel_event,
    event_status,
    flow,
    list_flows,
    notify_flow,
    queue_json_publish,
)
from postroom.base.formatting import format_progress
from postroom.base.wire.states import CancelOutcome
from postroom.core.queues import registry
from postroom.core.runtime.runtime import broker, current
from postroom.extend import CancelRequest
from postroom.extensions.flows.cancelling import cancel
from postroom.extensions.flows.signals import cancel_now
from postroom.extensions.flows.store import FlowStore
from tests.extensions.flows.effects import do, effects


def cancel_later(queue, event_id):
    """Publishes an event that cancels the flow after ten seconds of the drain's clock."""
    assign_queue("cancel")(lambda _: effects.append(cancel_event(queue, event_id)))
    queue_json_publish("cancel", None, delay=10)


def not_yet():
    raise Retry(after=3000)


OPERATIONS = {
    "sleep": lambda run: run.sleep(days=300),
    "wait": lambda run: run.wait_for("paid", timeout=86400),
    "queue": lambda run: run.step(registry.find_queue("unserved"), 7),
    "retry": lambda run: run.step(not_yet),
}


@pytest.mark.parametrize("operation", OPERATIONS)
def test_a_cancelled_flow_compensates_at_once(postroom, operation):
    began = current().clock()
    Queue("unserved", int)

    @flow("shop")
    def sell(run):
        run.step(do, "charge")
        try:
            OPERATIONS[operation](run)
        except JobCancelled:
            run.step(lambda: do("refund" if current().clock() - began < 60 else "late refund"))
            run.sleep(1)
            run.step(do, "mailed")
            raise
        run.step(do, "ship")

    event = queue_json_publish("shop", None)
    cancel_later("shop", event)
    postroom.drain()
    assert effects == ["charge", True, "refund", "mailed"]
    assert [each.id for each in list_flows("shop", "cancelled")] == [event]
    assert cancel_event("shop", event) is False


def test_a_flow_that_reaches_its_last_step_during_the_call_is_not_reported_as_cancelled(postroom):
    @flow("shop")
    def sell(run):
        run.wait_for("paid")
        run.step(lambda: effects.append(cancel_now(store, event, running=False, stored=waiting).answer))

    event = queue_json_publish("shop", None)
    postroom.drain()
    store = FlowStore("shop")
    waiting = store.load(event)  # what cancel_event has read before the flow resumed
    notify_flow("shop", event, "paid")
    postroom.drain()
    assert effects == [None]
    assert [each.id for each in list_flows("shop", "done")] == [event]


def test_the_id_of_a_flow_that_was_cancelled_before_it_began_can_be_used_again(postroom):
    flow(Queue("shop", str))(lambda run, order: run.step(do, order))
    assert cancel_event("shop", "order") is False
    for order in ("first", "second"):
        queue_json_publish("shop", order, event_id="order")
        assert cancel_event("shop", "order") is True
    assert event_status("shop", "order").state == "unknown"
    assert list_flows("shop") == list_flows("shop", "cancelled") == []
    queue_json_publish("shop", "third", event_id="order")
    postroom.drain()
    assert effects == ["third"]


def test_a_flow_that_begins_during_the_call_does_not_outrun_the_signal(postroom):
    @flow("shop")
    def sell(run):
        run.step(do, "charge")
        try:
            run.wait_for("paid")
        except JobCancelled:
            return run.step(do, "refund")
        return run.step(do, "ship")

    def begin_while_the_broker_cancels():
        postroom.drain()
        return CancelOutcome.CANCELLED

    event = queue_json_publish("shop", None)
    assert cancel(broker(), CancelRequest("shop", event), begin_while_the_broker_cancels)
    assert broker().purge("shop.signals") == 1  # The signal does not arrive in time.
    notify_flow("shop", event, "paid")
    postroom.drain()
    assert effects == ["charge", "refund"]


@pytest.mark.medium
def test_a_notification_after_the_cancellation_does_not_end_the_wait(postroom):
    @flow("shop")
    async def sell(run):
        try:
            await run.wait_for("paid")
        except JobCancelled:
            return await run.step(do, "release")
        return await run.step(do, "ship")

    event = queue_json_publish("shop", None)
    postroom.drain()
    assert [cancel_event("shop", event) for _ in range(2)] == [True, False]
    notify_flow("shop", event, "paid")
    postroom.drain()
    assert (effects, event_status("shop", event).state) == (["release"], "unknown")


def test_a_cancellation_reaches_children_and_queued_steps(postroom):
    children, mails = Queue("children", int), Queue("mails", str)

    @flow(children)
    def child(run, number):
        try:
            run.each(mails, ["a", "b"])
        finally:
            run.step(do, f"undo {number}")

    flow("shop")(lambda run: run.each(children, [1, 2]))
    event = queue_json_publish("shop", None)
    postroom.drain()
    assert cancel_event("shop", event) is True
    postroom.drain()
    assign_queue(mails)(do)
    assert broker().figures("mails").ready == 0
    postroom.drain()
    assert sorted(effects) == ["undo 1", "undo 2"]
    assert list_flows("shop") == list_flows("children") == []


@pytest.mark.parametrize("worker", ["a flow that waits", "none yet"])
def test_cancelling_a_step_fails_it_in_the_waiting_parent(postroom, worker):
    children = Queue("children", int)
    if worker != "none yet":
        flow(children)(lambda run, _: run.wait_for("never"))

    @flow("shop")
    def sell(run):
        with pytest.raises(StepFailed, match="EventCancelled"):
            run.step(children, 1)

    event = queue_json_publish("shop", None)
    postroom.drain()
    (child,) = broker().peek("children", 1) or list_flows("children")
    assert cancel_event(children, child.id) is True
    postroom.drain()
    assert event_status("shop", event).state == "done"


def test_the_progress_of_a_fan_out_counts_its_failures(postroom):
    rows = Queue("rows", int)
    seen = []

    @assign_queue(rows)
    def import_row(number):
        seen.append(event_status("import", event).progress)
        if number in (0, 2):
            raise Bury("the row is malformed")

    flow("import")(lambda run: run.each(rows, range(5), return_exceptions=True) and None)
    event = queue_json_publish("import", None)
    postroom.drain(raises=False)
    assert seen[-1] == Progress(4, 5, failed=2)
    assert format_progress(seen[-1]) == "4 of 5, 2 failed"
