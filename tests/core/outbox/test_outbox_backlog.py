"""Tests the backlog that a long broker outage leaves in the outbox."""

from pathlib import Path

import pytest

from postroom import configure
from postroom.base.databases.dialect import dialect_of
from postroom.core.outbox.database import OutboxDatabase
from postroom.core.relay.drain import DrainOutcome, drain
from postroom.core.runtime import runtime
from testbed import database as databases

ROWS = 20_000


@pytest.mark.parametrize("database", [pytest.param("postgres", marks=pytest.mark.postgres)], indirect=True)
def test_a_window_costs_the_same_however_many_rows_wait(database: databases.Database, tmp_path: Path) -> None:
    configure(broker=f"sqlite:///{tmp_path}/postroom.db")
    connection = database.connect()
    connection.autocommit = True
    outbox = OutboxDatabase("shop", connection, dialect_of(connection), connection.close)
    outbox.create_tables()
    cursor = connection.cursor()
    cursor.execute(
        "INSERT INTO postroom_outbox (queue, published, meta, body) SELECT 'guests', 1.5, "
        f"convert_to('{{\"id\":\"' || n || '\"}}', 'UTF8'), '\\x7b7d' FROM generate_series(1, {ROWS}) AS n"
    )
    assert drain(outbox, "guests", wait=False) is DrainOutcome.MORE
    assert [message.id for message in runtime.broker().peek("guests", 3)] == ["1", "2", "3"]
    cursor.execute("SELECT pg_stat_force_next_flush()")
    cursor.execute("SELECT idx_tup_read FROM pg_stat_user_indexes WHERE indexrelname = 'postroom_outbox_queue'")
    assert 2000 <= cursor.fetchone()[0] < 2500  # once for their sizes
    assert outbox.waiting()[0].depth == ROWS - 1000
    outbox.close()
