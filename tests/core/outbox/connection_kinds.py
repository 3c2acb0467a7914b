"""The kinds of connections through which a transaction can publish."""

import contextlib
from collections.abc import Iterator
from typing import Any

from sqlalchemy import create_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from testbed.database import Database


@contextlib.contextmanager
def connection_kinds(database: Database) -> Iterator[list[Any]]:
    """Yields one of each kind of object that ``connection=`` takes."""
    engine = create_engine(database.url)
    sessions = scoped_session(sessionmaker(engine))
    connections = [database.connect(), engine.raw_connection(), engine.connect(), Session(engine), sessions]
    yield connections
    for connection in connections:
        connection.close()
    sessions.remove()
    engine.dispose()
