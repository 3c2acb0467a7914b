"""A job's arguments arrive as they were sent, although JSON does not say everything about them."""

from datetime import date
from decimal import Decimal

import pytest
from msgspec import structs
from pydantic import BaseModel

from postroom import flow, job
from postroom.extensions.calls.definition import JobDefinition

pytestmark = pytest.mark.usefixtures("own_registry")


class Address(BaseModel):
    city: str | None = None
    country: str = "de"


class Patch(BaseModel):
    name: str | None = None
    email: str | None = None
    address: Address | None = None


@pytest.mark.parametrize("options", [{"max_attempts": 2}, {"queue": "users"}, {"order_by": "user"}], ids=str)
def test_a_model_remembers_which_fields_were_set(postroom, options):
    changes = {"email": None, "address": {"city": "Bonn"}}
    arrived = []

    @job(**options)
    def update(patch: Patch, user: int = 7) -> None:
        arrived.append(patch.model_dump(exclude_unset=True))

    update.enqueue(Patch(**changes))
    update.enqueue_many([{"patch": Patch(**changes)}, (Patch(**changes),)])
    flow("edit")(lambda run: run.step(update, Patch(**changes))).enqueue()
    postroom.drain()
    assert arrived == [changes] * 4


@pytest.mark.medium
@pytest.mark.parametrize("options", [{}, {"max_attempts": 2}, {"queue": "books"}], ids=str)
@pytest.mark.parametrize("annotation", [int | None, Patch | None], ids=["msgspec", "pydantic"])
def test_an_option_does_not_change_what_a_step_gets(postroom, options, annotation):
    rows, day = [{number: Decimal("1.10")} for number in range(2000)], date(2030, 1, 1)
    arrived = []

    @job(**options)
    def book(rows: list[dict], day, other: annotation = None) -> None:
        arrived.extend([rows, day])

    flow("close")(lambda run: run.step(book, rows, day)).enqueue()
    postroom.drain()
    assert arrived == [rows, day]


def test_a_flows_call_that_release_0_10_has_stored_keeps_its_types(postroom, monkeypatch):
    arrived = []

    @job(max_attempts=2)
    def book(price, day) -> None:
        arrived.extend([price, day])

    stored = b'{"price":"1.10","day":"2030-01-01","postroom-shapes":{"price":"Decimal","day":"date"}}'
    closing = flow("close")(lambda run: run.step(book, "replaced", "replaced"))
    closing.enqueue()
    content = JobDefinition.content
    monkeypatch.setattr(JobDefinition, "content", lambda *call: structs.replace(content(*call), body=stored))
    postroom.drain()
    assert arrived == [Decimal("1.10"), date(2030, 1, 1)]
