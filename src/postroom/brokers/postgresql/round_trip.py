"""Several transactions in one round trip, each in one write.

The pipeline of psycopg writes each statement by itself. That costs four times the CPU, and a process that is stopped
between two of them keeps its locks for as long as it hangs. So this uses the functions of libpq.
"""

import itertools
from collections import deque
from collections.abc import Generator, Sequence
from typing import TYPE_CHECKING, Any

from psycopg import Connection, OperationalError, abc, errors
from psycopg.adapt import PyFormat, Transformer
from psycopg.pq import ConnStatus, ExecStatus, Format
from psycopg.waiting import Ready, Wait

if TYPE_CHECKING:
    from psycopg.pq.abc import PGresult

from .namespace import within

Statement = tuple[str, Sequence[Any]]
"""SQL and its parameters."""


class PreparedStatements:
    """The prepared statements and type adapters of one connection."""

    def __init__(self, driver: Connection[Any]) -> None:
        self.driver = driver
        self.adapter = Transformer(driver)
        self.names: dict[tuple[str, tuple[int, ...]], bytes] = {}
        """The names of the prepared statements, by SQL and parameter types."""
        self.numbers = itertools.count()


class RoundTrip:
    """A pipeline of consecutive transactions. Its methods raise psycopg.Error.

    Behind a pooler, ``begin`` has the statements that open each transaction. Nothing is prepared then, and if one
    transaction fails, all later ones fail too. Each is also sent only after the previous one has ended: PgBouncer
    before 1.21 gives the server's connection to another client as soon as one transaction has ended, even if it has
    forwarded half of the next."""

    def __init__(self, statements: PreparedStatements, schema: str, begin: Sequence[Statement]) -> None:
        self._statements = statements
        self._schema = schema
        self._begin = begin
        self._pgconn = statements.driver.pgconn
        self._awaited: deque[PendingResult] = deque()
        self._open = False
        self.error: Exception | None = None
        self._pgconn.enter_pipeline_mode()

    def execute(self, statement: str, values: Sequence[Any] = (), binary: bool = False) -> PendingResult:
        """Adds a statement to the current transaction, beginning one if necessary, and returns its future result.
        With ``binary``, the rows are sent in binary format."""
        if not self._open:
            if self._begin and self._awaited:
                self.receive(None)
            self._open = True
            for opening_statement in self._begin:
                self._add(*opening_statement)
        return self._add(within(statement, self._schema), values, binary=binary)

    def commit(self) -> PendingResult | None:
        """Ends and sends the current transaction, if there is one. The returned result arrives after the commit."""
        if not self._open:
            return None
        if self._begin:
            self._add("COMMIT", ())
        self._open = False
        self._pgconn.pipeline_sync()
        committed = PendingResult(self, self._statements.adapter)
        self._awaited.append(committed)
        return committed

    def end(self) -> None:
        """Commits, waits for all results, and leaves pipeline mode. Raises the first error of any statement."""
        self.commit()
        self.receive(None)
        self._pgconn.exit_pipeline_mode()
        if self.error is not None:
            raise self.error

    def abandon(self) -> None:
        """Ends the pipeline after an error in the caller. If a transaction is open, closes the connection so that it
        is not committed."""
        if self._open:
            self._statements.driver.close()
        else:
            self.end()

    def receive(self, until: PendingResult | None) -> None:
        """Waits until the result ``until`` has arrived, or all results if it is None."""
        if self._open:
            self._pgconn.send_flush_request()  # otherwise the server keeps its answers until the commit
        try:
            self._statements.driver.wait(self._receiving(until))
        except BaseException:  # the state of the pipeline is unknown
            self._statements.driver.close()
            raise

    def _add(self, statement: str, values: Sequence[Any], binary: bool = False) -> PendingResult:
        adapter = self._statements.adapter
        names = self._statements.names
        parameters = adapter.dump_sequence(values, [PyFormat.AUTO] * len(values))
        types = adapter.types or ()
        formats = adapter.formats
        result_format = Format.BINARY if binary else Format.TEXT
        if self._begin:
            self._pgconn.send_query_params(statement.encode(), parameters, types, formats, result_format)
        else:
            name = names.get((statement, types))
            if name is None:
                name = names[statement, types] = b"postroom_%d" % next(self._statements.numbers)
                self._pgconn.send_prepare(name, statement.encode(), types)
                self._awaited.append(PendingResult(self, adapter, prepares=(statement, types)))
            self._pgconn.send_query_prepared(name, parameters, formats, result_format)
        result = PendingResult(self, adapter)
        self._awaited.append(result)
        return result

    def _receiving(self, until: PendingResult | None) -> Generator[Wait, Ready | int]:
        pgconn = self._pgconn
        while pgconn.flush():
            if (yield Wait.RW) & Ready.R:
                pgconn.consume_input()
        while self._awaited and (until is None or until.arrived is None):
            while pgconn.is_busy():
                if (yield Wait.R):
                    pgconn.consume_input()
            while (notification := pgconn.notifies()) is not None:
                if pgconn.notify_handler is not None:
                    pgconn.notify_handler(notification)
            arrived = pgconn.get_result()
            if arrived is not None:
                self._receive(arrived)
            elif pgconn.status == ConnStatus.BAD:
                raise self.error or OperationalError("the connection is lost")

    def _receive(self, arrived: PGresult) -> None:
        result = self._awaited.popleft()
        result.arrived = arrived
        if result.prepares is not None and arrived.status != ExecStatus.COMMAND_OK:
            self._statements.names.pop(result.prepares, None)
        if arrived.status == ExecStatus.FATAL_ERROR and self.error is None:
            self.error = errors.error_from_result(arrived)
            # Lock timeouts are routine, and the server would keep each forgotten statement.
            if not isinstance(self.error, errors.LockNotAvailable):
                self._statements.names.clear()  # a prepared statement may have become invalid


class PendingResult:
    """The future result of a statement. Reading it blocks until it has arrived, and may raise psycopg.Error."""

    def __init__(
        self, trip: RoundTrip, adapter: abc.Transformer, prepares: tuple[str, tuple[int, ...]] | None = None
    ) -> None:
        self.prepares = prepares
        self._trip = trip
        self._adapter = adapter
        self.arrived: PGresult | None = None

    def fetchall(self) -> list[tuple[Any, ...]]:
        arrived = self._received()
        self._adapter.set_pgresult(arrived)
        return self._adapter.load_rows(0, arrived.ntuples, tuple)

    @property
    def rowcount(self) -> int:
        """The number of rows that the statement has returned or changed."""
        return self._received().command_tuples or 0

    def _received(self) -> PGresult:
        if self.arrived is None:
            self._trip.receive(self)
        assert self.arrived is not None
        if self.arrived.status not in (ExecStatus.TUPLES_OK, ExecStatus.COMMAND_OK):
            assert self._trip.error is not None
            raise self._trip.error
        return self.arrived
