"""A flow whose executor waits at a gate after it has received the event, and before it begins the flow."""

from postroom import Run, around_consume, flow

from .acts import gate, note


@around_consume
def hold_back(queue, events):
    if queue != "late":
        yield
        return
    note("received")
    gate({})
    try:
        yield
    finally:
        note("left")


@flow("late")
def sell(run: Run, order: int):
    run.step(note, "charged", n=order)
    run.sleep(0.01)
    run.step(note, "shipped", n=order)
