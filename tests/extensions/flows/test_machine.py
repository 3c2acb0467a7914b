"""The invariants of the state machine, for any order of inputs."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.extensions.flows.machine import (
    BuryInput,
    CancelAgainInput,
    CancelInput,
    DeliveryInput,
    DropInput,
    FollowUp,
    RestartInput,
    ReturnInput,
    SuspendInput,
    holds,
    token_of,
    transition,
    wake_up_token,
)
from postroom.extensions.flows.record import Suspension, stored_in
from postroom.extensions.results.results import ResultRow
from postroom.extensions.results.states import ENDED, FlowState

START = Message("order-7", b"7", {}, 5.0)
SUSPENSIONS = [Suspension("sleep", until=9.0), Suspension("pack", 3), Suspension("wait_for paid", 0, {"paid": 0})]


@pytest.mark.slow
@settings(derandomize=True, database=None, deadline=None, max_examples=300)
@given(st.data())
def test_one_delivery_runs_a_flow_and_only_a_new_start_follows_its_end(data):
    stored, events, leases = None, [START], ["none"]
    cancelled_until = 0.0
    for number in range(30):
        now = 10.0 + number
        if number % 5 == 4:
            events.append(Message(START.id, b"8", {}, now - 0.5))
        sent = data.draw(st.sampled_from([now, now - 4]))  # A cancellation may arrive late.
        event, lease = data.draw(st.sampled_from(events[::-1])), data.draw(st.sampled_from(leases[::-1]))
        inputs = [
            DeliveryInput("shop", event, f"lease-{number}"),
            *(SuspendInput(lease, each) for each in SUSPENSIONS),
            RestartInput(lease, START, {}),
            BuryInput(event, "it failed"),
            CancelInput(f"request-{number}", sent, lease),
            CancelInput(f"request-{number}", sent, interrupting_until=1.0),
            CancelAgainInput(sent),
            ReturnInput(lease, b"1"),
            DropInput(event, now),
        ]
        before, arrived = stored, data.draw(st.sampled_from(inputs))
        stored, action = transition(before, arrived)
        if before is not None and before.state is FlowState.DONE:
            assert stored == before
        if before is not None and before.state is FlowState.CANCELLED:
            is_new = isinstance(arrived, DeliveryInput) and h.RUNNER not in event.headers
            is_new = is_new and event.published > cancelled_until
            assert stored.state is (FlowState.RUNNING if is_new else FlowState.CANCELLED)
            assert not is_new or (stored.record.instance, stored.is_cancelled) == (arrived.lease, False)
        if before is not None and isinstance(arrived, CancelInput | CancelAgainInput):
            if stored.is_cancelled:
                cancelled_until = max(cancelled_until, sent)
            if not before.is_cancelled and before.state not in ENDED and sent < before.record.event.published:
                assert stored == before
        if before is not None and isinstance(arrived, DropInput) and stored.is_cancelled != before.is_cancelled:
            cancelled_until = now
        if action is FollowUp.RUN and not stored.is_cancelled:  # No event of a cancelled flow runs a later one.
            assert event.published > cancelled_until
        if isinstance(arrived, SuspendInput | RestartInput | ReturnInput) and not (before and holds(before, lease)):
            assert (stored, action) == (before, FollowUp.POSTPONE)
        if isinstance(arrived, SuspendInput | RestartInput | ReturnInput) and action is not FollowUp.POSTPONE:
            # The executor may die before the action, and its event be buried for that.
            (runner, *_) = [each for each in events if token_of(each) == before.runner]
            assert transition(stored, BuryInput(runner, "it killed 3 executors")) == (stored, action)
        if stored is None:
            assert before is None
            continue
        assert stored_in(ResultRow("", 0, stored.state, stored.source(), stored.body(), 0.0)) == stored
        if before is not None and before.record.cancellation:
            assert stored.record.cancellation == before.record.cancellation or stored.state in ENDED
        if before is not None and before.record.cancelled_at:  # A compensation is never interrupted.
            assert stored.record.interrupting_until <= before.record.interrupting_until
        if action is FollowUp.RUN:
            assert before is None or before.state is not FlowState.RUNNING or before.runner == token_of(event)
            leases.append(stored.record.lease)
        if action is FollowUp.ARM:
            wake_up = Message(
                START.id,
                START.body,
                {h.RUNNER: wake_up_token(stored.record, str(number))},
                stored.record.event.published,
            )
            assert transition(stored, DeliveryInput("shop", wake_up, "probe"))[1] is FollowUp.RUN
            assert transition(None, DeliveryInput("shop", wake_up, "probe")) == (None, FollowUp.IGNORE)
            events.append(wake_up)


def test_a_redelivered_wake_up_arms_the_suspension_that_it_has_stored():
    """Its executor may have died before it published the timer, and then nothing else would wake the flow."""
    stored, _ = transition(None, DeliveryInput("shop", START, "first"))
    stored, _ = transition(stored, SuspendInput("first", Suspension("sleep", until=9.0)))
    wake_up = Message(START.id, START.body, {h.RUNNER: wake_up_token(stored.record, "timer")}, 5.0)
    stored, _ = transition(stored, DeliveryInput("shop", wake_up, "second"))
    stored, _ = transition(stored, SuspendInput("second", Suspension("sleep", until=19.0)))
    assert transition(stored, DeliveryInput("shop", wake_up, "third")) == (stored, FollowUp.ARM)
