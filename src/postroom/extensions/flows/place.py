"""Which result an event brings to a flow."""

from msgspec import Struct

from postroom.wire import headers as h
from postroom.wire.message import Headers


class Place(Struct, frozen=True):
    """Which result an event brings: ``item`` of the ``count`` of a step. ``queue``: the flow's."""

    queue: str
    flow: str
    step: str
    item: int
    count: int

    def header(self) -> str:
        """As it travels."""
        return f"{self.item} {self.count} {self.step} {self.queue} {self.flow}"


def place_in(headers: Headers) -> Place:
    """The place in an event's header."""
    item, count, step, queue, flow = h.text(headers, h.STEP).split(" ", 4)
    return Place(queue, flow, step, int(item), int(count))
