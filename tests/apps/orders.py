"""A flow whose steps fail in the way that its payload names."""

from functools import partial

from postroom import Drop, Queue, Run, StepFailed, flow

orders = Queue("orders", str, max_attempts=2, backoff=0.01)


def charge() -> str:
    return "receipt 7"


def book() -> None:
    raise ConnectionError("no carrier for ada@example.com")


def insure() -> None:
    book()


def label(number: int) -> None:
    if number >= 5:
        raise LookupError("out of paper")


def refund() -> None: ...


@flow(orders)
def sell(run: Run, how: str) -> None:
    run.step(charge)
    once = run.options(max_attempts=1)
    try:
        if "parallel" in how:
            once.all(partial(label, 1), book)
        elif how == "many":
            once.each(label, range(30))
        elif how == "dropped":
            raise Drop
        elif how == "cancelled":
            run.wait_for("address")
        else:
            (once if how == "inline" else run).step(insure)
    except StepFailed:
        if not how.startswith("dead"):
            run.step(refund)
        if "dead" in how:
            raise
