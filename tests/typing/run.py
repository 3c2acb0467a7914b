"""Type-checking samples for each way in which the manual calls ``run``. Only the marked lines may fail."""

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import batched
from typing import Any, assert_type

from postroom import AsyncRun, Queue, Run, StepFailed, flow, job

NUMBERS = Queue("numbers", int)


def add(a: int, b: int) -> int:
    return a + b


def double(number: int) -> int:
    return 2 * number


def total(numbers: Sequence[int]) -> int:
    return sum(numbers)


async def fetch(url: str) -> bytes:
    return url.encode()


@job(rate="10/s")
def pay_out(account: int) -> str:
    return str(account)


@job(rate="10/s")
async def download(url: str) -> bytes:
    return url.encode()


@flow
def child(run: Run, order: int, express: bool = False) -> str:
    return str(order)


@flow
async def async_child(run: AsyncRun, order: int) -> str:
    return str(order)


@flow
def steps(run: Run) -> None:
    assert_type(run.id, str)
    assert_type(run.step(double, run.step(add, 2, b=3)), int)
    assert_type(run.step(lambda: add(2, 3)), int)
    assert_type(run.step(partial(add, 2), 3), int)
    assert_type(run.step(pay_out, 7), str)
    assert_type(run.once(add, 2, 3), int)
    assert_type(run.once(pay_out, account=7), str)
    run.step(child, 7, express=True).upper()
    run.step(async_child, 7).upper()
    run.step(NUMBERS, 7).anything()
    run.options(name="old_name", max_attempts=3, timeout=timedelta(minutes=1)).step(double, 2)
    run.options(backoff=[1, timedelta(minutes=1)], retry_for=60).each(double, [2])

    run.step(child, "7")  # refused
    run.step(pay_out, "7")  # refused
    run.step(NUMBERS, "7")  # refused
    run.once(add, 2)  # refused


@flow
def parallel_steps(run: Run, is_lenient: bool) -> None:
    assert_type(run.step(total, run.each(double, range(9))), int)
    assert_type(run.each(total, batched(range(9), 3, strict=False)), list[int])
    assert_type(run.each(partial(add, 2), [4, 5], once=True), list[int])
    assert_type(run.each(partial(add, 2), [4, 5], once=True, return_exceptions=True), list[int | StepFailed])
    assert_type(run.each(double, [2], return_exceptions=is_lenient), list[int | StepFailed])
    assert_type(run.each(pay_out, sorted({7, 8})), list[str])
    assert_type(run.each(child, [7, 8]), list[Any])
    assert_type(run.each(async_child, [7, 8], return_exceptions=True), list[Any])
    assert_type(run.each(NUMBERS, [7, 8]), list[Any])
    first, second = run.all(partial(add, 2, 3), partial(pay_out, 4), once=True, return_exceptions=True)
    print(first + 1, second.upper())

    run.each(double, ["2"])  # refused
    run.each(child, ["7"])  # refused
    run.each(add, [2])  # refused


@flow
def waits(run: Run, after: int) -> None:
    run.sleep(60)
    run.sleep(days=7)
    run.sleep(timedelta(hours=1))
    run.sleep(datetime.now(UTC))
    run.wait_for("paid", timeout=timedelta(days=3))
    run.wait_for("paid", timeout=datetime.now(UTC))
    assert_type(run.wait_for_any("message", "closed", timeout=60), tuple[str, Any])
    if run.patched("welcome"):
        run.restart(after=after + 1)
    run.restart(after)


@flow
async def awaited(run: AsyncRun, messages: list[str]) -> None:
    assert_type(await run.step(fetch, "/"), bytes)
    assert_type(await run.step(download, "/"), bytes)
    assert_type(await run.step(pay_out, 7), str)
    assert_type(await run.once(fetch, "/"), bytes)
    assert_type(await run.options(max_attempts=1).once(add, 2, 3), int)
    (await run.step(child, 7)).upper()
    (await run.step(async_child, 7)).upper()
    (await run.step(NUMBERS, 7)).anything()
    assert_type(await run.each(fetch, ["/"], return_exceptions=True), list[bytes | StepFailed])
    assert_type(await run.each(download, ["/"]), list[bytes])
    assert_type(await run.each(partial(add, 2), range(9), once=True), list[int])
    assert_type(await run.each(child, [7, 8]), list[Any])
    assert_type(await run.each(async_child, [7, 8], return_exceptions=True), list[Any])
    assert_type(await run.each(NUMBERS, [7, 8]), list[Any])
    await run.all(partial(fetch, "/"), partial(double, 4))
    await run.sleep(days=1)
    _, text = await run.wait_for_any("message", "closed")

    await run.each(async_child, ["7"])  # refused
    await run.restart([*messages[-50:], text])
