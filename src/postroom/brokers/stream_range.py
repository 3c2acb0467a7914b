"""Reads the entries that a stream already has, without following it."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from postroom.base.wire.stream import Entry, StreamReader
from postroom.errors import BrokerError

TIMEOUT: Final = 5.0  # seconds for each page


async def read_to(
    reader: StreamReader, stream: str, last: int, take: Callable[[list[Entry]], object], linger: float = 0.0
) -> None:
    """Passes the reader's pages of entries to ``take`` until one reaches the offset ``last``, and closes the reader.
    Before closing, waits up to ``linger`` seconds for one more page. Raises BrokerError, also if a page takes longer
    than ``TIMEOUT``; ``stream`` is the name for that message."""
    try:
        offset = -1
        while offset < last:
            page = await asyncio.wait_for(reader.read(), TIMEOUT)
            offset = page[-1].offset
            take(page)
        if linger:
            with suppress(TimeoutError):
                take(await asyncio.wait_for(reader.read(), linger))
    except TimeoutError:
        raise BrokerError(f"the broker did not deliver the stream {stream!r} within {TIMEOUT:g} s") from None
    finally:
        await reader.close()
