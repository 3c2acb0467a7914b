"""Fixing the cause of a failure and requeuing the flow, for every kind of step."""

from functools import partial

import pytest

from postroom import Queue, Run, assign_queue, flow, idempotency_key, job, queue_figures, rewind_flow
from tests.extensions.flows.effects import do, effects, requeue

STEP_NAMES = {
    "plain": "send",
    "each": "send",
    "all": "all",
    "job": "repair.<locals>.send_job",
    "queue": "mails",
    "child": "repair.<locals>.child",
    "children": "repair.<locals>.child",
}
KINDS = list(STEP_NAMES)


def send(address: str) -> None:
    if address == "wrong with a key":
        idempotency_key()
    if address.startswith("wrong") or (address == "ada" and "fixed" not in effects):
        raise ValueError(address)
    do(address)


@pytest.fixture
def repair(postroom):
    """Returns a function that lets a flow die, requeues it with other addresses, and returns its status."""

    @job(max_attempts=1, rate="1000/s")
    def send_job(address: str) -> None:
        send(address)

    mails = Queue("mails", str, max_attempts=1)

    @assign_queue(mails)
    def handle(address: str) -> None:
        send(address)

    @flow(max_attempts=1)
    def child(run: Run, address: str) -> None:
        run.step(send, address)

    steps = {
        "plain": lambda run, addresses: [run.step(send, address) for address in addresses],
        "each": lambda run, addresses: run.each(send, addresses),
        "all": lambda run, addresses: run.all(*(partial(send, address) for address in addresses)),
        "job": lambda run, addresses: [run.step(send_job, address) for address in addresses],
        "queue": lambda run, addresses: run.each(mails, addresses),
        "child": lambda run, addresses: [run.step(child, address) for address in addresses],
        "children": lambda run, addresses: run.each(child, addresses),
    }

    def repair(kind, before, after):
        @flow(max_attempts=1)
        def shop(run: Run) -> None:
            steps[kind](run, after if "fixed" in effects else before)

        flow_id = shop.with_options(job_id="order").enqueue()
        postroom.drain(raises=False)
        assert shop.status(flow_id).state == "dead"
        do("fixed")
        requeue("shop")
        postroom.drain(raises=False)
        return shop.status(flow_id)

    return repair


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("failing", ["ada", "wrong"])
def test_a_repaired_flow_repeats_nothing_and_leaves_no_dead_letter(repair, kind, failing):
    assert repair(kind, ["bob", failing], ["bob", "ada"]).state == "done"
    assert effects == ["bob", "fixed", "ada"]
    assert not any(figures.dead for figures in queue_figures().values())


@pytest.mark.parametrize("kind", KINDS)
def test_a_finished_call_cannot_be_corrected(repair, kind):
    assert repair(kind, ["bob", "wrong"], ["ada", "bob"]).state == "dead"
    assert effects == ["bob", "fixed"]


@pytest.mark.parametrize("kind", KINDS)
def test_a_call_that_has_used_its_key_needs_a_rewind(postroom, repair, kind):
    assert "--rewind" in repair(kind, ["wrong with a key"], ["ada"]).error
    assert effects == ["fixed"]
    rewind_flow("shop", "order", STEP_NAMES[kind])
    postroom.drain()
    assert effects == ["fixed", "ada"]
    assert not any(figures.dead for figures in queue_figures().values())
