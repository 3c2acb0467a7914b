"""Only a rewind repeats a flow's finished step."""

import pytest

from postroom import flow, notify_flow
from postroom.core.runtime.runtime import broker
from postroom.operate.events.dead import drop_dead_letters
from tests.extensions.flows.effects import broken, do, effects, requeue


@pytest.mark.parametrize("state", ["waiting", "dead", "done"])
def test_a_second_start_with_the_same_id_repeats_nothing(postroom, state):
    @flow
    def sell(run, order: int):
        run.step(do, f"charge {order}")
        run.wait_for("paid")
        run.step(do, "ship")

    sell.with_options(job_id="order").enqueue(1)
    if state == "dead":
        broken.add("ship")
    if state != "waiting":
        notify_flow(sell, "order", "paid")
    postroom.drain(raises=False)
    broken.clear()
    sell.with_options(job_id="order").enqueue(2)
    notify_flow(sell, "order", "paid")
    postroom.drain()
    if state == "dead":
        requeue("sell")
        postroom.drain()
    assert effects == ["charge 1", "ship"]


def test_a_child_whose_letter_is_dropped_does_not_start_again(postroom):
    @flow
    def child(run):
        run.step(do, "charge")
        run.step(do, "ship")

    parent = flow("parent")(lambda run: run.step(child))
    broken.add("ship")
    flow_id = parent.enqueue()
    postroom.drain(raises=False)
    assert drop_dead_letters(broker(), ["child"], lambda _: True) == 1
    broken.clear()
    requeue("parent")
    postroom.drain(raises=False)
    assert (parent.status(flow_id).state, effects) == ("dead", ["charge"])
