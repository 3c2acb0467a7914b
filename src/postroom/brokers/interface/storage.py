"""What features store in a broker beside events: streams, results and the history."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Any
lazy import asyncio

from postroom.base.databases.batches import Batches
from postroom.base.system.threads import on_new_loop
from postroom.base.wire.stream import Entry, PageCallback, StreamReader
from postroom.brokers.segments import SegmentTables
from postroom.errors import BrokerError

READ_TIMEOUT = 5.0  # seconds for each page of a stream

ResultsTable = Callable[[str, Sequence[Any], bool], Any]
"""Runs a statement with ``%s`` placeholders on the table ``results`` (see ``tables/results.py``). If the last
argument is true, the statement changes rows: the call returns their number once the change is on disk. Otherwise it
returns the rows found. Raises BrokerError."""


class Storage(ABC):
    """The part of ``Broker`` that stores streams, results and the history."""

    results: ResultsTable | None = None
    """Set if the broker can store results. Otherwise they are stored in the application's database."""

    @abstractmethod
    def newest(self, stream: str) -> Entry:
        """Returns the newest entry of a stream, or one shortly before it. Creates the stream if it does not exist,
        and adds an entry if it is empty. Raises BrokerError."""

    @abstractmethod
    def reader(self, stream: str, start: int | None = None, age: float = 0.0) -> StreamReader:
        """Returns a reader that begins at the offset ``start``, or else with the entries of the last ``age`` seconds.
        If those entries are deleted, it begins with the oldest one."""

    @abstractmethod
    def delete_stream(self, stream: str) -> None:
        """Deletes a stream that nobody reads any more, if it exists. Raises BrokerError."""

    def read_range(self, stream: str, start: int | None, age: float, last: int, take: PageCallback) -> None:
        """Passes entries to ``take``, from where ``reader`` begins at least up to the offset ``last``, which must
        be in that range. Raises BrokerError."""

        async def read() -> None:
            reader = self.reader(stream, start, age)
            try:
                offset = -1
                while offset < last:
                    page = await asyncio.wait_for(reader.read(), READ_TIMEOUT)
                    offset = page[-1].offset
                    take(page)
            except TimeoutError:
                raise BrokerError(
                    f"the broker did not deliver the stream {stream!r} within {READ_TIMEOUT:g} s"
                ) from None
            finally:
                await reader.close()

        on_new_loop(read, "postroom-stream")

    def history_tables(self) -> SegmentTables | None:
        """Returns the tables for the history of attempts. Without them, the history is kept in a stream."""
        return None

    def clean_up(self) -> Batches:
        """Frees the space that the broker does not free by itself. Raises BrokerError."""
        yield from ()
