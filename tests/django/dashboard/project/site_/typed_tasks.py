"""A task whose parameters are chosen in the dashboard's form, and a flow's function with the same ones."""

from enum import IntEnum
from typing import Literal

from django.tasks import task

from postroom import Run

calls = []


class Plan(IntEnum):
    FREE = 1
    PAID = 2


@task
def close_account(
    customer: int,
    really: bool = True,
    quietly=True,
    plan: Plan | None = Plan.FREE,
    reason: Literal["fraud", "7"] = "fraud",
    orders: list[int] | None = None,
):
    calls.append(locals())


def close_in_flow(
    run: Run,
    customer: int,
    really: bool = True,
    quietly=True,
    plan: Plan | None = Plan.FREE,
    reason: Literal["fraud", "7"] = "fraud",
    orders: list[int] | None = None,
):
    calls.append(locals())
