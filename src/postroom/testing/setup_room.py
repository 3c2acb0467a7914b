"""The queues of code that runs around tests: fixtures of a wider scope, ``setUpClass`` and ``setUpTestData``.

Such code starts servers and workers, and chooses their broker. So, unlike a test's room, this one changes neither the
environment nor the settings, and child processes use the real broker.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from postroom.base.system.windows import register_at_fork
from postroom.base.wire.message import Message
from postroom.brokers.base import Broker
from postroom.brokers.memory import MemoryBroker
from postroom.core.runtime.runtime import Runtime, current, start_runtime, swap

from .room import Room, is_room_open
from .transaction import ClassTransaction


@contextmanager
def open_setup_room(*, eager: bool | None) -> Iterator[None]:
    """Replaces this process's broker by empty queues in memory, and deletes them afterwards. Other rooms may be
    opened inside it, and ``eager=None`` follows the enclosing one. Inside a test's room, it does nothing."""
    if is_room_open():
        yield
        return
    runtime = _SetupRuntime(current())
    if eager is not None:
        runtime.room.eager = eager
    swap(runtime)
    try:
        yield
    finally:
        swap(runtime.outer)
        runtime.room._close()


class _SetupRuntime(Runtime):
    """Uses the room's broker, whichever one the settings name."""

    def __init__(self, outer: Runtime) -> None:
        self.outer = outer
        self._depth: int = outer._depth + 1 if isinstance(outer, _SetupRuntime) else 0
        self._broker = MemoryBroker(f"memory://postroom-setup-{self._depth}")
        self.room: Room = Room(self._broker, ClassTransaction())
        if isinstance(outer, _SetupRuntime):
            self.room.eager = outer.room.eager
        shared = outer.configuration, outer.registry, outer.extensions
        super().__init__(*shared, self._broker.clock, self.room.commits, self.room._workers)

    def broker_for(self, messages: Sequence[Message]) -> tuple[Broker, float]:
        self.room.commits.publish_watched()
        return self._broker, self.configuration.publish_timeout()


def _leave_in_child() -> None:
    runtime = current()
    while isinstance(runtime, _SetupRuntime):
        runtime = runtime.outer
    start_runtime(runtime)


register_at_fork(after_in_child=_leave_in_child)
