"""Stubs, which declare how to call a job or a flow that another service runs. A stub has a route, and no handler."""

from collections.abc import Mapping
from typing import Any

from msgspec import Struct

from postroom.base.wire.flow_queues import QueueRole
from postroom.core.runtime.runtime import current
from postroom.errors import DeclarationError

from .declaring import SourceLine, here
from .queue import Route


class Stub(Struct, frozen=True):
    """A stub's route, the role of its queue, and the line that has declared it."""

    route: Route[Any]
    role: QueueRole
    place: SourceLine


def register_stub(route: Route[Any], role: QueueRole = QueueRole.JOB) -> None:
    """Records that another service serves the route's queue. Raises DeclarationError if the queue has another stub of
    this name."""
    stub = Stub(route, role, here())
    others = stubs_of(route.name)
    for other in others.values():
        is_namesake = other.route.job == route.job or not (other.route.job and route.job)
        if is_namesake and other.place.conflicts_with(stub.place):
            raise DeclarationError(
                f"{other.route.label!r} has two stubs, at {other.place} and at {stub.place}: import the one stub"
            )
    current().registry.stubs[route.name] = {**others, route.job: stub}


def refuse_stub(queue: str) -> None:
    """Raises DeclarationError if the queue whose stub is being declared has a handler."""
    assignment = current().registry.assignments.get(queue)
    if assignment is not None:
        raise _served_here(queue, here(), assignment.place)


def refuse_handler(queue: str) -> None:
    """Raises DeclarationError if the queue whose handler is being declared has a stub."""
    for stub in stubs_of(queue).values():
        raise _served_here(queue, stub.place, here())


def stubs_of(queue: str) -> Mapping[str, Stub]:
    """Returns a queue's stubs by their ``Route.job``."""
    stubs: Mapping[str, Stub] = current().registry.stubs.get(queue, {})
    return stubs


def is_remote(queue: str) -> bool:
    """Returns whether a stub says that another service serves the queue."""
    return queue in current().registry.stubs


def _served_here(queue: str, stub: SourceLine, handler: SourceLine) -> DeclarationError:
    return DeclarationError(
        f"the stub at {stub} says that another service serves the queue {queue!r}, but it has a "
        f"handler at {handler}: import the job itself instead of its stub, or give one of them another queue"
    )
