"""Reuses a connection of psycopg 3.

Only libpq's connection is kept. Each event gets a new ``psycopg.Connection`` around it, so adapters, handlers and
prepared statements start afresh, and the objects that an earlier event has kept are closed.
"""

import select
import time
from contextlib import suppress
from functools import cache
from typing import Any, Final

import psycopg
from psycopg import pq
from psycopg.adapt import AdaptersMap
from psycopg.pq.abc import PGconn

from postroom.base.databases.drivers import CHECK_CLIENT

PATIENCE: Final = 1.0  # seconds to wait for the server's answer, before a new connection is opened instead

_OPTIONS: Final = ("cursor_factory", "server_cursor_factory", "row_factory", "prepare_threshold")


def reusable(connection: Any) -> Any:
    """Returns an ``idle_connections.ReusableConnection`` for this new connection, or None if its class is not the
    known one or libpq has no pipeline mode."""
    known = type(connection) is psycopg.Connection and hasattr(connection, "_adapters")
    return _PsycopgConnection(connection) if known and psycopg.Pipeline.is_supported() else None


class _PsycopgConnection:
    def __init__(self, connection: psycopg.Connection[Any]) -> None:
        self.connection = connection
        self._pgconn = connection.pgconn
        self._socket = connection.fileno()
        self._poll = select.poll()
        self._poll.register(self._socket, select.POLLIN)
        self._adapters = AdaptersMap(connection.adapters)
        self._options = {name: getattr(connection, name) for name in _OPTIONS}
        self._autocommit = connection.autocommit

    def reset(self, time_zone: str | None) -> bool:
        """Detaches ``connection`` from libpq's, and sends the statements that reset the session and set
        ``time_zone``, without waiting: ``reopen`` reads the answer. Returns False if the connection is not idle or
        sending fails."""
        pgconn = self._pgconn
        if (
            pgconn.transaction_status != pq.TransactionStatus.IDLE
            or pgconn.pipeline_status != pq.PipelineStatus.OFF
            or self.connection.lock.locked()
        ):
            return False
        self.connection.pgconn = _closed()
        self.connection._closed = True
        pgconn.notice_handler = None
        try:
            pgconn.enter_pipeline_mode()
            pgconn.send_query_params(b"DISCARD ALL", None)
            pgconn.send_query_params(CHECK_CLIENT.encode(), None)
            if time_zone:  # otherwise Django would set it, in a round trip of its own
                pgconn.send_query_params(b"SELECT pg_catalog.set_config('TimeZone', $1, false)", [time_zone.encode()])
            pgconn.pipeline_sync()
            return pgconn.flush() == 0
        except psycopg.Error:
            return False

    def reopen(self, ping: bool) -> bool:
        pgconn = self._pgconn
        until = time.monotonic() + PATIENCE
        try:
            if not self._succeeded(until):
                return False
            if ping:
                pgconn.pipeline_sync()
                if not self._succeeded(until):
                    return False
            pgconn.exit_pipeline_mode()
            while pgconn.notifies():  # those that arrived before the reset
                pass
        except psycopg.Error:
            return False
        if self._poll.poll(0):  # The server writes to an idle session only when it ends the session.
            return False
        connection: psycopg.Connection[Any] = psycopg.Connection(pgconn)
        connection._adapters = AdaptersMap(self._adapters)
        for name, value in self._options.items():
            setattr(connection, name, value)
        if self._autocommit:
            connection.autocommit = True
        self.connection = connection
        return True

    def _succeeded(self, until: float) -> bool:
        """Reads the results up to the end of the pipeline, and returns whether all have succeeded before the
        monotonic time ``until``."""
        pgconn = self._pgconn
        while pgconn.status == pq.ConnStatus.OK:
            if pgconn.is_busy():
                if not self._poll.poll(max(0.0, until - time.monotonic()) * 1000):
                    return False
                pgconn.consume_input()
            elif (result := pgconn.get_result()) is not None:
                if result.status == pq.ExecStatus.PIPELINE_SYNC:
                    return True
                if result.status not in (pq.ExecStatus.COMMAND_OK, pq.ExecStatus.TUPLES_OK):
                    return False
        return False

    def fileno(self) -> int:
        return self._socket

    def close(self) -> None:
        with suppress(psycopg.Error):
            self._pgconn.consume_input()  # the server would log an error if its answer were left unread
        self.connection.close()
        self._pgconn.finish()


@cache
def _closed() -> PGconn:
    pgconn = pq.PGconn.connect_start(b"=")  # libpq cannot parse this, so it connects to nothing
    pgconn.finish()
    return pgconn
