"""Flows of a Django project, in its own processes."""

import json

import pytest

from tests.django.inbox_project import Shop, migrated_ledger, on, shop, unmigrated

__all__ = ["migrated_ledger", "shop", "unmigrated"]


@pytest.mark.slow
@on("sqlite", "postgres", "mariadb")
def test_a_killed_flow_has_each_effect_once(shop: Shop) -> None:
    order = [{"number": 1, "do": "die after the commit"}, {"number": 2}, {"number": 3, "do": "fail"}]
    shop.broker.publish("orders", [_message(json.dumps(order))], 0, 10)
    shop.consumer("orders", "orders.steps").wait(60)
    shop.consumer("orders", "orders.steps")
    shop.wait_until_empty("orders", "orders.steps")
    assert shop.entries() == {1: 1, 2: 1, 3: 1, 6: 1}


def _message(body: str) -> object:
    from postroom.base.wire.message import Message, new_id

    return Message(new_id(), body.encode(), {}, 0.0)
