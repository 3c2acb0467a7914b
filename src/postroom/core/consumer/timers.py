"""Timers with names."""

import asyncio
from collections.abc import Callable


class Timers(dict[str, asyncio.TimerHandle]):
    """The pending timers by name, at most one for each name."""

    def at(self, name: str, delay: float, act: Callable[[], None]) -> None:
        """Calls ``act`` in ``delay`` seconds. Of two timers with the same name, the one that is due first counts."""
        loop = asyncio.get_running_loop()
        if name in self and self[name].when() <= loop.time() + delay:
            return
        self.cancel(name)

        def due() -> None:
            del self[name]
            act()

        self[name] = loop.call_later(max(0.0, delay), due)

    def cancel(self, *names: str) -> None:
        for name in self.keys() & names:
            self.pop(name).cancel()
