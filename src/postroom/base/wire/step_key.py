"""Identifies the step of a flow that an event's result belongs to."""

from typing import Final

from msgspec import Struct

from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.base.wire.steps import base_name

ID_PREFIX: Final = "step-"
UNNAMED: Final = ("partial", "each", "all")
"""The names that the steps of a ``partial`` and of ``Run.all`` get."""


class StepKey(Struct, frozen=True):
    """Identifies one of the results that a flow's step waits for.

    Attributes:
        queue: The flow's queue.
        flow: The flow's id.
        step: The name of the step's checkpoint.
        item: The position of this result among those of the step.
        count: How many results the step has.
        seed: A text that is drawn once for the step and stored in its checkpoint. It is empty for an event that
            release 0.2 has published.
    """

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
    name = base_name(checkpoint)
    if function and name in UNNAMED:
        _, _, name = function.rpartition(":")
    return name[: h.MAX_NAME_LENGTH]


def item_id(seed: str, item: int) -> str:
    """Returns the id of an item's event. It is the same each time that the item is published."""
    return f"{item_prefix(seed)}{item}"


def item_prefix(seed: str) -> str:
    """Returns the text with which the ids of all items of a step begin."""
    return f"{ID_PREFIX}{seed}-"


def item_prefix_of(event: Message) -> str:
    """Returns the ``item_prefix`` of an event's step, or an empty string if the event is no item."""
    if h.STEP not in event.headers or not event.id.startswith(ID_PREFIX):
        return ""
    return event.id.rstrip("0123456789")


def end_of_prefix(prefix: str) -> str:
    """Returns the first text that sorts after all ids with this ``item_prefix``."""
    return prefix.removesuffix("-") + "."


def step_key_in(event: Message) -> StepKey:
    """Reads the key from an id that ``item_id`` has made, and from the header that ``StepKey.header`` has made."""
    item, count, step, queue, flow = h.text(event.headers, h.STEP).split(" ", 4)
    seed = ""
    if event.id.startswith(ID_PREFIX):
        seed, _, _ = event.id.removeprefix(ID_PREFIX).rpartition("-")
    return StepKey(queue=queue, flow=flow, step=step, item=int(item), count=int(count), seed=seed)
