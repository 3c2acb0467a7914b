"""What features store in a broker beside events: streams, results and the history."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from postroom.base.wire.stream import Entry, StreamReader
from postroom.brokers.segments import SegmentTables

if TYPE_CHECKING:
    pass

ResultsTable = Callable[[str, Sequence[Any], bool], Any]
"""Runs a statement with ``%s`` placeholders on the table ``results`` (see ``tables/results.py``). If the last
argument is true, the statement changes rows: the call returns their number once the change is on disk. Otherwise it
returns the rows found. Raises BrokerError."""


class Storage(ABC):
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

    def history_tables(self) -> SegmentTables | None:
        """Returns the tables for the history of attempts. Without them, the history is kept in a stream."""
        return None
