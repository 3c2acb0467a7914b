"""Every way of starting a job makes its message in the same way."""

import time
from dataclasses import dataclass
from datetime import timedelta
from decimal import Decimal

import pytest

from postroom import Queue, Run, flow, job
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.core.executor.executor import declaration_of
from postroom.core.queues import registry
from postroom.core.runtime.runtime import broker
from postroom.errors import DeclarationError, PostroomError, WrongPayload
from postroom.operate.events.dead import replace_dead_letter

pytestmark = pytest.mark.usefixtures("own_registry")


def declared(name):
    return declaration_of(registry.assignments()[name])


def test_a_tick_has_the_version_and_the_keys_of_a_call(postroom):
    upgraded = []

    @job(every="1h", version=2, upgrade=lambda data, version: upgraded.append(data), limit=1, limit_by="region")
    def report(region: str = "eu") -> None:
        pass

    assert declared("report").tick_headers == {h.VERSION: 2, h.LIMIT_KEY: "eu", h.LIMIT_BY: "region"}
    of_release_0_5 = Message("tick", b'{"due":"2026-01-01T00:00:00Z"}', {}, time.time())
    assert registry.assignments()["report"].decode(of_release_0_5) == {}
    assert upgraded == []


def test_a_typed_number_keeps_its_digits(postroom):
    seen = []

    @job
    def pay(amount: Decimal, rate: float, note) -> None:
        seen.append((amount, rate, note))

    typed = '{"amount": 12345678901234567.89, "rate": 0.50, "note": [1e3]}'
    replace_dead_letter(broker(), "pay", Message("dead", b"{}", {}, time.time()), typed)
    postroom.drain()
    assert seen == [(Decimal("12345678901234567.89"), 0.5, [1000.0])]


@dataclass
class Paid:
    reference: str


@dataclass
class Declined:
    reason: str


def test_the_refusal_of_a_union_names_the_remedy():
    def record(outcome: Paid | Declined) -> None: ...

    def settle(run: Run, outcome: Paid | Declined) -> None: ...

    for declare, function in ((job, record), (flow, settle)):
        with pytest.raises(DeclarationError, match="Structs with tag=True, or pydantic models with a discriminator"):
            declare(function)


def test_an_edit_is_a_call(postroom):
    seen = []

    @job(queue="mail", max_attempts=1, version=2, upgrade=lambda data, version: 1 / 0, unique_by="language")
    def greet(user: int, language: str = "en") -> None:
        seen.append((user, language))

    letter = Message("dead@greet", b'{"user":0}', {h.NAME: "greet"}, time.time())
    with pytest.raises(WrongPayload, match=r"job 'greet' takes .*unexpected keyword argument 'usr'"):
        replace_dead_letter(broker(), "mail", letter, '{"user": 7, "usr": 7}')
    replace_dead_letter(broker(), "mail", letter, '{"user": 7}')
    postroom.drain()
    assert seen == [(7, "en")]


@pytest.mark.parametrize(
    ("queue", "headers"),
    [("checkout", {}), ("checkout.steps", {}), ("checkout.signals", {}), ("ship", {h.STEP: "1"})],
)
def test_a_part_of_a_flow_cannot_be_edited(postroom, queue, headers):
    @flow
    def checkout(run: Run, order: int) -> None:
        pass

    @job(max_attempts=1)
    def ship(order: int) -> None:
        pass

    with pytest.raises(PostroomError, match="belongs to a flow"):
        replace_dead_letter(broker(), queue, Message("order-7", b"7", headers, time.time()), "8")
    assert postroom.published(checkout) == postroom.published(ship) == []


def test_a_flow_takes_the_items_that_a_job_takes(postroom):
    @flow
    def welcome(run: Run, name: str) -> None:
        pass

    @flow
    def tag(run: Run, names: list[str]) -> None:
        pass

    welcome.enqueue_many(["ada", ("bob",), {"name": "eve"}])
    tag.enqueue_many([("a",), (["b"],)])
    assert postroom.published(welcome) == ["ada", "bob", "eve"]
    assert postroom.published(tag) == [["a"], ["b"]]


def test_the_durations_of_a_declaration_may_be_timedeltas(postroom):
    minute = timedelta(minutes=1)
    durations = {"timeout": minute, "backoff": minute, "keep_results": minute, "burst": (minute, 2 * minute)}

    @job(**durations)
    def alone() -> None:
        pass

    @job(queue=Queue("shared", backoff=minute), **durations)
    def sharing() -> None:
        pass

    @flow(**durations)
    def durable(run: Run) -> int:
        return 7

    for name in ("alone", "shared", "durable"):
        assert (declared(name).timeout, declared(name).backoff, declared(name).burst) == (60, 60, (60, 120))
    assert declared("alone").keep_results == 60
    assert durable.result(durable.enqueue()) == 7
