"""Postroom changes no object that a caller has passed in, so callers may share and reuse them."""

import asyncio
from copy import deepcopy
from dataclasses import dataclass

import pytest

from postroom import (
    Queue,
    Run,
    aqueue_json_publish,
    assign_queue,
    flow,
    job,
    queue_json_publish,
    queue_json_publish_many,
    send_event,
)


@dataclass
class Order:
    customer: str
    tags: set[str]
    details: dict[str, list[int]]


@pytest.fixture
def order():
    order = Order("ada", {"b", "a"}, {"items": [2, 1]})
    before = deepcopy(order)
    yield order
    assert order == before
    assert type(order.tags) is set


@pytest.fixture
def headers(postroom):
    headers = {"tenant": "ada"}
    yield headers
    assert headers == {"tenant": "ada"}


def test_a_publish_leaves_its_payload_and_headers_alone(postroom, order, headers):
    orders = Queue("orders", Order, order_by="customer")

    @assign_queue(orders)
    def change(event: Order) -> None:
        event.details.clear()

    queue_json_publish(orders, order, headers=headers, expires=60)
    queue_json_publish_many(orders, [order], headers=headers, expires=60)
    asyncio.run(aqueue_json_publish(orders, order, headers=headers, expires=60))
    assert postroom.drain().done == 3


def test_an_enqueue_leaves_its_arguments_and_headers_alone(postroom, order, headers):
    @job(limit=1, limit_by="copies")
    def change(order: Order, copies: int = 1) -> None:
        order.details.clear()

    change.with_options(headers=headers, expires=60).enqueue(order)
    calls = [(order,)]
    change.with_options(headers=headers).enqueue_many(calls)
    assert postroom.drain().done == 2
    assert calls == [(order,)]


def test_a_flow_leaves_its_arguments_and_the_results_of_its_steps_alone(postroom, order, headers):
    def find_order() -> Order:
        return order

    @flow
    def change_in_steps(run: Run, given: Order) -> None:
        given.details.clear()
        run.step(find_order).details.clear()

    change_in_steps.with_options(headers=headers).enqueue(order)
    assert postroom.drain().done == 1


def test_a_live_event_leaves_its_payload_and_audiences_alone(postroom, order):
    audiences = ["team:2", "team:1", "team:2"]
    send_event(order, to=audiences, key="order")
    assert audiences == ["team:2", "team:1", "team:2"]
