"""The calls of one lambda, inner function or bound method do not take each other's checkpoints."""

import time
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from functools import partial
from uuid import UUID, uuid4

import pytest
from sqlalchemy import create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from postroom import flow, notify_flow
from postroom.extensions.flows.history import History
from tests.extensions.flows.effects import do, effects


@pytest.fixture
def replay(postroom):
    """Returns a function that runs ``code(run, first)`` until the flow waits, and then ``code(run, second)``."""

    def replay(code, first, second, between=lambda: None):
        inputs = [first]

        @flow(max_attempts=1)
        def collect(run):
            results = code(run, inputs[0])
            run.wait_for("go")
            return results

        flow_id = collect.enqueue()
        postroom.drain()
        inputs[0] = second
        between()
        notify_flow(collect, flow_id, "go")
        postroom.drain(raises=False)
        return collect.status(flow_id)

    return replay


def charge(customer):
    return do(str(customer))


@dataclass(frozen=True)
class Account:
    customer: str

    def charge(self):
        return charge(self.customer)


def in_lambda(run, customer):
    return run.step(lambda: charge(customer))


def in_inner_function(run, customer):
    def pay():
        return charge(customer)

    return run.step(pay)


def as_default(run, customer):
    return run.step(lambda customer=customer: charge(customer))


def through_another_closure(run, customer):
    pay = partial(charge, customer)
    return run.step(lambda: pay())


def in_bound_method(run, customer):
    return run.step(Account(customer).charge)


FORMS = [in_lambda, in_inner_function, as_default, through_another_closure, in_bound_method]


def for_each(call):
    return lambda run, customers: {str(customer): call(run, customer) for customer in customers}


@pytest.mark.parametrize("call", FORMS)
def test_calls_in_another_order_get_their_own_results(replay, call):
    status = replay(for_each(call), "abc", "cab")
    assert (status.result, effects) == ({"a": "a", "b": "b", "c": "c"}, ["a", "b", "c"])


@pytest.mark.parametrize("call", FORMS)
@pytest.mark.parametrize(("first", "second"), [("ab", "xb"), ("ab", "ax"), ("a", "xa")])
def test_a_call_with_another_value_is_refused(replay, call, first, second):
    status = replay(for_each(call), first, second)
    assert "FlowChanged" in status.error
    assert "which its function has captured" in status.error
    assert effects == list(first)


def test_the_only_call_of_a_loop_so_far_is_compared_too(replay):
    assert "another value of 'customer'" in replay(for_each(in_lambda), "a", "x").error


@pytest.mark.parametrize(
    "values",
    [
        [1, 2],
        [0.5, 1.5],
        [Decimal(1), Decimal(2)],
        [UUID(int=1), UUID(int=2)],
        [date(2027, 1, 1), date(2027, 1, 2)],
        [("a", 1), ("a", 2)],
        [frozenset("a"), frozenset("b")],
        [Account("a"), Account("b")],
    ],
    ids=lambda values: type(values[0]).__name__,
)
def test_immutable_values_tell_calls_apart(replay, values):
    status = replay(for_each(in_lambda), values, values[::-1])
    assert status.result == {str(value): str(value) for value in values}


class Base(DeclarativeBase):
    pass


class Customer(Base):
    __tablename__ = "customers"
    id: Mapped[int] = mapped_column(primary_key=True)

    def __str__(self):
        return f"customer {self.id}"


def test_the_keys_of_models_tell_calls_apart(replay):
    engine = create_engine("sqlite://")
    Base.metadata.create_all(engine)
    with Session(engine) as session:
        customers = [Customer(id=1), Customer(id=2)]
        session.add_all(customers)
        session.flush()
        status = replay(for_each(in_lambda), customers, customers[::-1])
    engine.dispose()
    assert status.result == {"customer 1": "customer 1", "customer 2": "customer 2"}


def test_a_captured_client_list_or_start_time_is_no_change(replay):
    def code(run, customers):
        client, results, started, trace = object(), [], datetime.now(UTC), uuid4()
        for customer in customers:
            began = time.monotonic()
            results.append(run.step(lambda: (client, results, started, trace, began) and charge(customer)))  # noqa: B023
        return results

    assert (replay(code, "abc", "abc").result, effects) == (["a", "b", "c"], ["a", "b", "c"])


def test_a_checkpoint_without_captures_matches_by_its_position(replay, monkeypatch):
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(History, "_add_captures", lambda history, call: None)
        status = replay(for_each(in_lambda), "abc", "abc", between=earlier_release.undo)
    assert (status.result, effects) == ({"a": "a", "b": "b", "c": "c"}, ["a", "b", "c"])
