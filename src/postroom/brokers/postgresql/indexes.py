"""Builds the ``OPTIONAL_INDEXES`` that an upgrade has left out, without blocking anybody."""

import logging
from contextlib import closing
from typing import Final

import psycopg
from msgspec import Struct

from postroom.base.system.threads import in_background
from postroom.errors import PostroomError

from .connection import PostgreSQLConnection, Server
from .namespace import lock_number, within
from .schema import OPTIONAL_INDEXES

log = logging.getLogger("postroom.postgresql")

# A concurrent build that was interrupted leaves an invalid index. $1 schema, $2 names of indexes
_MISSING: Final = """
SELECT name, pg_has_role(relowner, 'USAGE') FROM unnest($2::text[]) name, pg_class
WHERE oid = 'postroom.events'::regclass
  AND NOT EXISTS (SELECT FROM pg_index WHERE indexrelid = to_regclass(format('%I.%I', $1::text, name)) AND indisvalid)
"""


class MissingIndex(Struct, frozen=True):
    """An index that cannot be used. ``statements`` build it, each outside a transaction. ``is_ours`` says whether
    this role may run them."""

    name: str
    statements: list[str]
    is_ours: bool


def missing(connection: PostgreSQLConnection) -> list[MissingIndex]:
    """Returns the optional indexes that do not exist, or are not complete. Raises psycopg.Error."""
    schema = connection.server.schema
    indexes = []
    for name, is_ours in connection.execute(_MISSING, (schema, list(OPTIONAL_INDEXES))):
        drop = f"DROP INDEX CONCURRENTLY IF EXISTS postroom.{name}"
        create = f"CREATE INDEX CONCURRENTLY {name} ON {OPTIONAL_INDEXES[name]}"
        indexes.append(MissingIndex(name, [within(drop, schema), within(create, schema)], is_ours=is_ours))
    return indexes


def build_in_background(connection: PostgreSQLConnection) -> None:
    """Starts a thread that builds the missing indexes, if this role may. Behind a pooler it does nothing, because no
    lock could keep two builds apart. Raises psycopg.Error."""
    if connection.direct and any(index.is_ours for index in missing(connection)):
        in_background(lambda: _build(connection.server), "postroom-indexes")


def _build(server: Server) -> None:
    """Builds the missing indexes, unless another process is doing that. It waits for older transactions to end."""
    try:
        with closing(PostgreSQLConnection(server)) as connection:
            lock = lock_number(server.schema, "indexes")
            if connection.execute("SELECT pg_try_advisory_lock($1)", (lock,)) != [(True,)]:
                return
            connection.maintain("SET lock_timeout = 0")
            for index in missing(connection):
                log.info("building the index %s in %s, which blocks no job", index.name, server.shown)
                for statement in index.statements:
                    connection.maintain(statement)
    except (psycopg.Error, PostroomError) as error:
        log.warning(
            "an index in %s could not be built (%s), so some queries are slow. Run postroom doctor to see how to "
            "build it",
            server.shown,
            error,
        )
