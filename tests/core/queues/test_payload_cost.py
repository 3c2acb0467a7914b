"""What ``cost`` and ``cost_rate`` accept, and how a test's fixture treats them."""

import math
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

import pytest

from postroom import Queue, Run, StepFailed, assign_queue, flow, job, queue_json_publish
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message, new_id
from postroom.core.runtime.runtime import broker
from postroom.errors import DeclarationError, PostroomError, WrongPayload

pytestmark = pytest.mark.usefixtures("postroom")


def ask(tokens: int = 7, prompt: str = "") -> int:
    return tokens


def costs_in(queue):
    return [message.headers[h.COST] for message in broker().peek(queue, 10)]


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"cost": "tokens"}, "cost is what cost_rate counts"),
        ({"cost_rate": "10/s"}, "say what a call of 'asking' costs"),
        ({"cost": "tokns", "cost_rate": "10/s"}, "cost is 'tokns', which is not a field.*tokens"),
        ({"cost": "prompt", "cost_rate": "10/s"}, "cost names 'prompt', which is of type str"),
        ({"cost": 5, "cost_rate": "10/s"}, "cost is 5; give a field's name"),
        ({"cost": "tokens", "cost_rate": 60_000}, "cost_rate is 60000; write"),
        ({"cost": "tokens", "queue": "model"}, "give its Queue one"),
        ({"cost": "tokens", "cost_rate": "10/s", "queue": "model"}, "cost_rate applies to all its jobs"),
    ],
)
def test_a_wrong_declaration_is_refused(options, problem):
    with pytest.raises(DeclarationError, match=problem):
        job("asking", **options)(ask)


def test_each_job_of_a_shared_queue_has_a_cost_of_its_own_or_that_of_the_queue():
    with pytest.raises(DeclarationError, match="say what a call of 'asking' costs"):
        job("asking", queue=Queue("strict", cost_rate="100/s"))(ask)
    model = Queue("model", cost="tokens", cost_rate="100/s")
    job("inheriting", queue=model)(ask).enqueue()
    job("free", queue=model, cost=lambda call: 0)(ask).enqueue()
    assert costs_in("model") == [7, 0]


def test_a_queue_reads_the_cost_from_its_payload():
    @dataclass
    class Request:
        tokens: Decimal

    queue = Queue("requests", Request, cost="tokens", cost_rate="100/s")
    assign_queue(queue)(lambda request: None)
    queue_json_publish(queue, Request(Decimal("2.5")))
    assert costs_in("requests") == [2.5]


def test_a_stub_computes_the_cost():
    stub = job("asking", remote=True, cost="tokens", cost_rate="100/s")(ask)
    stub.enqueue(100)
    assert costs_in("asking") == [100]


@pytest.mark.parametrize(
    ("value", "problem"),
    [
        (101, "is 101, which can never fit cost_rate='100/10s'"),
        (10**400, "can never fit"),
        (math.inf, "can never fit"),
        (-1, "is -1; give a number of at least 0"),
        (math.nan, "is nan"),
        (Decimal("NaN"), "is NaN"),
        (None, "is of type NoneType"),
        (True, "is of type bool"),
        ("5", "is of type str"),
    ],
    ids=lambda value: repr(value)[:20],
)
def test_a_call_with_an_impossible_cost_is_refused_with_its_whole_batch(postroom, value, problem):
    @job(cost=lambda call: value if call["is_wrong"] else 1, cost_rate="100/10s")
    def asking(is_wrong: bool) -> None: ...

    with pytest.raises(WrongPayload, match=problem):
        asking.enqueue(True)
    with pytest.raises(WrongPayload, match=problem):
        asking.enqueue_many([(False,), (True,)])
    assert postroom.drain().done == 0


def test_the_exception_of_a_cost_function_reaches_the_caller(postroom):
    with pytest.raises(ZeroDivisionError):
        job("asking", cost=lambda call: 1 / call["tokens"], cost_rate="100/s")(ask).enqueue(0)
    assert postroom.drain().done == 0


def test_a_drain_waits_for_no_cost_rate_and_runs_a_call_without_a_cost_once(postroom):
    calls = []

    @job(cost="tokens", cost_rate="100/d", limit_by="customer")
    def asking(tokens: int, customer: int = 7) -> None:
        calls.append(tokens)

    asking.set_limits(key=7, cost_rate="1/d")
    asking.enqueue(100)
    broker().publish("asking", [Message(new_id(), b'{"tokens": 99}', {}, 0.0)], 0, 5)
    asking.enqueue(98)
    drained = postroom.drain()
    assert (drained.done, drained.retried, drained.failed) == (3, 0, 0)
    assert sorted(calls) == [98, 99, 100]


def test_a_flow_is_told_that_its_step_can_never_fit(postroom):
    asking = job("asking", cost="tokens", cost_rate="100/s")(ask)

    @flow
    def research(run: Run, tokens: int) -> Any:
        return run.step(asking, tokens)

    fitting = research.enqueue(100)
    postroom.drain()
    assert research.result(fitting) == 100
    research.enqueue(101)
    with pytest.raises((WrongPayload, StepFailed), match="can never fit"):
        postroom.drain()


@pytest.mark.parametrize(
    ("options", "changes", "problem"),
    [
        ({"rate": "1/s"}, {"cost_rate": "5/s"}, "counts no costs"),
        ({"cost": "tokens", "cost_rate": "9/s", "limit_by": "prompt"}, {"cost_rate": "5/s"}, "give a key"),
        ({"cost": "tokens", "cost_rate": "9/s"}, {"cost_rate": 5}, ": cost_rate is 5; write"),
        ({"cost": "tokens", "cost_rate": "9/s"}, {"total_cost_rate": "5/s"}, "has no option"),
    ],
)
def test_set_limits_refuses_a_cost_rate_that_cannot_apply(options, changes, problem):
    with pytest.raises(PostroomError, match=problem):
        job("asking", **options)(ask).set_limits(**changes)
