"""A stream reader for brokers in which polling for new entries is very cheap."""

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from typing import Final

from postroom.base.wire.stream import Entry, StreamChanged
from postroom.errors import BrokerError

POLL_INTERVAL: Final = 0.004  # seconds
RETRY_INTERVAL: Final = 0.5  # seconds, after an error
READ_BATCH_SIZE: Final = 1000


class PollingReader:
    """A ``StreamReader`` that polls ``entries(after, limit)`` for the entries after an offset. It calls
    ``disconnect`` when it is closed."""

    def __init__(
        self,
        entries: Callable[[int, int], Sequence[Entry]],
        after: int,
        disconnect: Callable[[], object] = lambda: None,
    ) -> None:
        self.lost_since: float | None = None
        self._entries = entries
        self._after = after
        self._disconnect = disconnect

    async def read(self) -> list[Entry]:
        while not (entries := self._poll()):
            await asyncio.sleep(POLL_INTERVAL if self.lost_since is None else RETRY_INTERVAL)
        self._after = entries[-1].offset
        return list(entries)

    def _poll(self) -> Sequence[Entry]:
        try:
            entries = self._entries(self._after, READ_BATCH_SIZE)
        except StreamChanged:
            raise
        except BrokerError as error:
            if self.lost_since is None:
                self.lost_since = time.monotonic()
                logging.getLogger("postroom").warning("%s. Postroom keeps trying again until it succeeds", error)
            return ()
        self.lost_since = None
        return entries

    async def close(self) -> None:
        self._disconnect()
