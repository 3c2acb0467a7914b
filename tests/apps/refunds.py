"""A flow that catches the failure of one step, among many attempts that succeed."""

from contextlib import suppress

from postroom import Queue, Run, StepFailed, flow


def book(works: bool) -> None:
    if not works:
        raise ConnectionError("the carrier is down")


@flow(Queue("orders", bool, max_attempts=1))
def sell(run: Run, works: bool) -> None:
    with suppress(StepFailed):
        run.step(book, works)
    for _ in range(8):
        run.sleep(1)
