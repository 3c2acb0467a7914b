"""A notification arrives as it was sent, and one that does not fit its wait is set aside."""

import re
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic
import pytest

from postroom import AsyncRun, Run, event_status, flow, list_flows, notify_flow, rewind_flow
from postroom.base.wire import headers as h
from postroom.errors import DeclarationError, FlowChanged


@dataclass
class Payment:
    amount: Decimal


@dataclass
class Renewal:
    at: datetime


class Approval(pydantic.BaseModel):
    by: str


WRONG = {"amount": "much"}
RIGHT = {"amount": "9.50"}
PAYMENT = Payment(Decimal("9.50"))
MORNING = datetime(2027, 3, 1, 9, tzinfo=ZoneInfo("Europe/Berlin"))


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


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (datetime, MORNING),
        (datetime | None, MORNING),
        (list[datetime], [MORNING]),
        (Renewal, Renewal(MORNING)),
        (list[Renewal | None], [Renewal(MORNING), None]),
        (tuple[str, Renewal], ("monthly", Renewal(MORNING))),
        (dict[str, list[Renewal]], {"monthly": [Renewal(MORNING)], "yearly": []}),
    ],
    ids=str,
)
def test_a_datetime_keeps_its_zone(postroom, annotation, value):
    shop = Shop(annotation)
    for count in (1, 2):
        shop.notify(value)
        postroom.drain()
        assert repr(shop.values) == repr([value] * count)  # A fixed offset would be equal too.


def test_the_type_converts_a_standard_value(postroom):
    shop = Shop(str)
    shop.notify(MORNING, Decimal("9.50"))
    postroom.drain()
    assert shop.values == ["2027-03-01T09:00:00+01:00", "9.50"]


def test_an_async_flow_gets_the_type(postroom):
    @flow
    async def sell(run: AsyncRun) -> bool:
        return await run.wait_for("paid", type=list[Payment]) == [PAYMENT]

    flow_id = sell.enqueue()
    notify_flow(sell, flow_id, "paid", [RIGHT])
    assert sell.result(flow_id) is True


@pytest.mark.parametrize(
    "value",
    [
        Decimal("9.50"),
        {"amount": Decimal("9.50"), "at": datetime(2027, 1, 9, tzinfo=UTC), "ids": {UUID(int=7)}},
        {7: b"bytes"},
        timedelta(days=1),
    ],
    ids=repr,
)
def test_a_standard_type_arrives_as_it_was_sent(postroom, value):
    shop = Shop(Any)
    for count in (1, 2):
        shop.notify(value)
        postroom.drain()
        assert shop.values == [value] * count


def test_wait_for_any_keeps_the_type_and_passes_over_nothing(postroom):
    @flow
    def sell(run: Run) -> bool:
        return run.wait_for_any("paid", "refunded") == ("refunded", Decimal("9.50"))

    flow_id = sell.enqueue()
    notify_flow(sell, flow_id, "refunded", Decimal("9.50"))
    assert sell.result(flow_id) is True


def test_a_notification_with_types_is_still_deduplicated(postroom):
    shop = Shop(Any)
    for amount in ("1", "2"):
        notify_flow(shop.flow, shop.id, "paid", Decimal(amount), notification_id="payment")
    postroom.drain()
    assert shop.values == [Decimal(1)]


def test_an_own_class_never_arrives_as_a_dict(postroom):
    shop = Shop(Any)
    shop.notify(PAYMENT)
    postroom.drain()
    assert shop.values == []
    assert "the Payment that was sent would arrive as something else" in list_flows("shop")[0].set_aside


def test_a_flow_that_an_earlier_release_has_begun_gets_plain_json(postroom, monkeypatch):
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(h, "TYPED_FLOW", "unknown")
        shop = Shop(Any)
        postroom.drain()
    shop.notify(Decimal("9.50"), PAYMENT)
    postroom.drain()
    assert shop.values == ["9.50", RIGHT]


def test_a_value_that_does_not_fit_is_set_aside(postroom, caplog):
    shop = Shop(Payment)
    shop.notify(WRONG)
    postroom.drain()
    (waiting,) = list_flows("shop")
    assert waiting.state == "waiting"
    assert re.match(r"the notification 'paid' does not fit the type .*Payment: .*amount", waiting.set_aside)
    assert f"flow 'shop' {shop.id} keeps waiting, because" in caplog.text
    shop.notify(RIGHT)
    postroom.drain()
    assert list_flows("shop")[0].set_aside == ""
    shop.notify({"amount": "1"})
    postroom.drain()
    assert (shop.values, shop.state) == ([PAYMENT, Payment(Decimal(1))], "done")


def test_the_deadline_fires_after_a_value_that_does_not_fit(postroom):
    @flow
    def sell(run: Run) -> str:
        try:
            return str(run.wait_for("paid", timeout=3600, type=Payment))
        except TimeoutError:
            return "reminded"

    flow_id = sell.enqueue()
    postroom.advance(0)
    notify_flow(sell, flow_id, "paid", WRONG)
    postroom.advance(3500)
    assert list_flows(sell)[0].set_aside
    postroom.advance(200)
    assert sell.result(flow_id) == "reminded"


def test_a_corrected_type_takes_the_value_that_was_set_aside(postroom):
    shop = Shop(Payment)
    shop.notify(WRONG)
    postroom.drain()
    shop.type = dict[str, str]
    shop.notify(RIGHT)
    postroom.drain()
    assert shop.values == [WRONG, RIGHT]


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
