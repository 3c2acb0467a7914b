"""Timers of the event loop that are replaced and cancelled by name."""

import asyncio
from collections.abc import Callable


class Timers(dict[str, asyncio.TimerHandle]):
    """The pending timers by name, at most one for each name."""

    def at(self, name: str, delay: float, callback: Callable[[], None]) -> None:
        """Calls ``callback`` in ``delay`` seconds. Of two timers with the same name, the one that is due first
        counts."""
        loop = asyncio.get_running_loop()
        if name in self and self[name].when() <= loop.time() + delay:
            return
        self.cancel(name)

        def fire() -> None:
            del self[name]
            callback()

        self[name] = loop.call_later(max(0.0, delay), fire)

    def cancel(self, *names: str) -> None:
        for name in self.keys() & names:
            self.pop(name).cancel()
