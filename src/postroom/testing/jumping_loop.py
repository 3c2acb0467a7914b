"""An asyncio event loop without I/O that never waits: it sets the broker's clock forward to the next timer."""

import asyncio
from collections.abc import Callable
from typing import Any

from postroom.brokers.memory import MemoryBroker


class JumpingLoop(asyncio.BaseEventLoop):
    """Calls ``idle`` when it has no callback to run and no timer."""

    def __init__(self, broker: MemoryBroker, idle: Callable[[], None]) -> None:
        super().__init__()
        self._broker = broker
        self._idle = idle
        self._selector = self

    def time(self) -> float:
        return self._broker.ahead

    def select(self, timeout: float | None) -> list[Any]:
        """Replaces the selector: advances the clock by ``timeout``, which is None if there is no timer."""
        if timeout is None:
            self._idle()
        elif timeout > 0:
            self._broker.advance(timeout)
        return []

    def _process_events(self, events: list[Any]) -> None:
        """Does nothing, because there are no I/O events."""

    def _write_to_self(self) -> None:
        """Does nothing, because this loop never sleeps."""

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Raises a callback's exception, which is a bug in Postroom."""
        raise context["exception"]
