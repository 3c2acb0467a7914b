"""A periodic flow that waits for a notification."""

from postroom import Run, flow

from .acts import note


def begin() -> None:
    note("begin", n=0)


@flow(every="10s")
def review(run: Run) -> None:
    run.step(begin)
    run.wait_for("approved")
