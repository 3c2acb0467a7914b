"""Identifies the step of a flow that an event's result belongs to."""

from typing import Final

from msgspec import Struct

from postroom.base.wire import headers as h
from postroom.base.wire.message import Headers, Message
from postroom.base.wire.steps import base_name

ID_PREFIX: Final = "step-"
UNNAMED: Final = ("partial", "each", "all")
"""The names that the steps of a ``partial`` and of ``Run.all`` get."""


class StepKey(Struct, frozen=True):
    """Number ``item`` of the ``count`` results of a step. ``queue`` is the flow's queue. ``seed`` is drawn once for
    the step and stored in its checkpoint. It is empty for an event that release 0.2 has published."""

    queue: str
    flow: str
    step: str
    item: int
    count: int
    seed: str = ""

    def header(self) -> str:
        return f"{self.item} {self.count} {self.step} {self.queue} {self.flow}"


def reported_name(checkpoint: str, function: str = "") -> str:
    """Returns the name by which a step's failures are grouped. If the step has no telling name, that is the name of
    its ``function``, which is given as ``module:name``."""
    base = base_name(checkpoint)
    return (function.rpartition(":")[2] if function and base in UNNAMED else base)[: h.MAX_NAME_LENGTH]


def item_id(seed: str, item: int) -> str:
    """Returns the id of an item's event. It is the same each time that the item is published."""
    return f"{ID_PREFIX}{seed}-{item}"


def step_key_of(event_id: str, headers: Headers) -> StepKey:
    item, count, step, queue, flow = h.text(headers, h.STEP).split(" ", 4)
    seed = event_id.removeprefix(ID_PREFIX).rpartition("-")[0] if event_id.startswith(ID_PREFIX) else ""
    return StepKey(queue, flow, step, int(item), int(count), seed)


def step_key_in(event: Message) -> StepKey:
    return step_key_of(event.id, event.headers)
