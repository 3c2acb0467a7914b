"""The type of a step's parameter may be imported only for type checkers."""

import decimal
from dataclasses import dataclass
from typing import TYPE_CHECKING

import pytest

from postroom import Run, flow
from postroom.errors import JobFailed
from tests.extensions.flows.effects import do, effects

if TYPE_CHECKING:
    from decimal import Decimal

    from shop.models import Receipt


@dataclass
class Order:
    total: int


def with_tax(amount: Decimal) -> str:
    return repr(amount * 2)


def file_away(receipt: Receipt) -> None:
    do("filed")


def test_a_standard_type_arrives_in_a_parallel_step_as_in_any_other(postroom):
    @flow
    def bill(run: Run) -> list[str]:
        amount = decimal.Decimal("1.10")
        return [run.step(with_tax, amount), *run.each(with_tax, [amount])]

    assert bill.result(bill.enqueue()) == ["Decimal('2.20')"] * 2


def test_an_object_that_needs_the_annotation_is_refused_before_any_item_runs(postroom):
    @flow
    def bill(run: Run) -> None:
        run.each(file_away, [None, Order(5)])

    with pytest.raises(JobFailed, match=r"annotation of 'receipt' cannot be read .* outside `if TYPE_CHECKING`"):
        bill.result(bill.enqueue())
    assert not effects
