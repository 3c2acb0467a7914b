"""A wait with a type returns that type, and a value that does not fit can be corrected."""

from dataclasses import dataclass
from decimal import Decimal
from typing import Any

import pydantic
import pytest

from postroom import AsyncRun, Run, event_status, flow, notify_flow, rewind_flow
from postroom.errors import DeclarationError, FlowChanged, PostroomError
from tests.extensions.flows.effects import requeue


@dataclass
class Payment:
    amount: Decimal


class Approval(pydantic.BaseModel):
    by: str


WRONG = {"amount": "much"}
RIGHT = {"amount": "9.50"}
PAYMENT = Payment(Decimal("9.50"))


class Shop:
    """A flow that waits for two payments. A test deploys another type by changing ``type``."""

    def __init__(self, annotation: Any) -> None:
        self.type = annotation
        self.values: list[Any] = []

        # A random backoff may be so brief that the retry comes before the next notification.
        @flow("shop", max_attempts=2, backoff=[60])
        def sell(run: Run) -> None:
            self.values.clear()
            for _ in range(2):
                self.values.append(run.wait_for("paid", type=self.type))

        self.flow = sell
        self.id = sell.enqueue()

    def notify(self, *values: Any) -> None:
        for value in values:
            notify_flow(self.flow, self.id, "paid", value)

    @property
    def state(self) -> str:
        return event_status(self.flow, self.id).state


@pytest.mark.parametrize("value", [PAYMENT, Approval(by="Ada"), Decimal("9.50"), None], ids=repr)
def test_the_value_has_its_type_also_in_a_replay(postroom, value):
    shop = Shop(Payment | None if value is None else type(value))
    for count in (1, 2):
        shop.notify(value)
        postroom.drain()
        assert shop.values == [value] * count


def test_an_async_flow_gets_the_type(postroom):
    @flow
    async def sell(run: AsyncRun) -> bool:
        return await run.wait_for("paid", type=list[Payment]) == [PAYMENT]

    flow_id = sell.enqueue()
    notify_flow(sell, flow_id, "paid", [RIGHT])
    assert sell.result(flow_id) is True


def test_a_corrected_value_mends_a_flow_that_is_being_retried(postroom, caplog):
    shop = Shop(Payment)
    shop.notify(WRONG)
    with pytest.raises(PostroomError, match=rf"'paid' for flow 'shop' {shop.id} does not fit .*Payment: .*amount"):
        postroom.drain()
    shop.notify(RIGHT)
    postroom.drain()
    shop.notify({"amount": "1"})
    postroom.drain()
    assert (shop.values, shop.state) == ([PAYMENT, Payment(Decimal(1))], "done")
    assert caplog.text.count("The flow skips this notification") == 1


@pytest.mark.parametrize("correction", ["value", "type"])
def test_a_correction_and_a_requeue_mend_a_dead_flow(postroom, correction):
    shop = Shop(Payment)
    postroom.drain()
    shop.notify(WRONG)
    assert postroom.drain(raises=False).buried == 1
    if correction == "value":
        shop.notify(RIGHT)
    else:
        shop.type = dict[str, str]
    postroom.drain()
    requeue("shop")
    postroom.drain()
    assert shop.values == [PAYMENT if correction == "value" else WRONG]


def test_a_type_can_be_added_while_the_flow_waits(postroom):
    shop = Shop(Any)
    shop.notify(RIGHT)
    postroom.drain()
    shop.type = Payment
    shop.notify(RIGHT)
    postroom.drain()
    assert (shop.values, shop.state) == ([PAYMENT, PAYMENT], "done")


def test_a_value_that_was_taken_before_it_had_a_type_is_replaced_by_a_rewind(postroom):
    shop = Shop(dict)
    shop.notify("skipped", WRONG)
    postroom.drain(raises=False)
    shop.type = Payment
    shop.notify(RIGHT)
    with pytest.raises(FlowChanged, match=r"amount.*already gone on.*rewind_flow"):
        postroom.drain()
    postroom.drain(raises=False)
    shop.type = Any  # which would also take the skipped value, if the rewind brought it back
    rewind_flow("shop", shop.id, "wait_for paid")
    postroom.drain()
    assert shop.values == [RIGHT]


def test_a_type_that_json_cannot_have_is_refused_before_the_flow_waits(postroom):
    Shop(Shop)
    with pytest.raises(DeclarationError, match=r"flow 'shop' cannot wait for a value of the type .*Shop"):
        postroom.drain()
