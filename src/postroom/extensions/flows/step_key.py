"""Identifies the step of a flow that an event's result belongs to."""

from msgspec import Struct

from postroom.wire import headers as h
from postroom.wire.message import Headers


class StepKey(Struct, frozen=True):
    """Number ``item`` of the ``count`` results of a step. ``queue`` is the flow's queue."""

    queue: str
    flow: str
    step: str
    item: int
    count: int

    def header(self) -> str:
        return f"{self.item} {self.count} {self.step} {self.queue} {self.flow}"


def step_key_in(headers: Headers) -> StepKey:
    item, count, step, queue, flow = h.text(headers, h.STEP).split(" ", 4)
    return StepKey(queue, flow, step, int(item), int(count))
