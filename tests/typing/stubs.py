"""A stub has the types of the job or the flow that it stands for."""

from typing import assert_type

from postroom import Run, flow, job, notify_flow


@job(remote=True)
def send_invite(user_id: int) -> None: ...


@job("refund", remote=True, version=2, queue="payments")
async def refund(order: int, cents: int | None) -> bool:
    raise NotImplementedError


@flow(remote=True, version=2)
def discount(run: Run, order: int) -> float:
    raise NotImplementedError


@job(remote="yes")  # refused
def wrong_option() -> None: ...


async def calls() -> None:
    send_invite.with_options(delay=60).enqueue(7)
    send_invite.enqueue("7")  # refused
    assert_type(await refund.aresult(await refund.aenqueue(17, cents=500)), bool)
    refund.enqueue(17)  # refused
    flow_id = discount.enqueue(17)
    discount.enqueue("17")  # refused
    notify_flow(discount, flow_id, "approved")
    assert_type(discount.result(flow_id), float)
    assert_type(discount.cancel(flow_id), bool | None)
