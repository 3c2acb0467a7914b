"""The checks of ``postroom doctor`` for PostgreSQL, its hazards, and the unsafe settings in its URL."""

import time
from collections.abc import Generator, Iterator
from typing import Any, Final

import psycopg
from psycopg.conninfo import conninfo_to_dict
from psycopg.pq import Conninfo

from postroom.base.finding import Finding
from postroom.base.problem import Problem
from postroom.base.system.disks import find_nearly_full
from postroom.base.text.shell import shell_command
from postroom.base.url import is_loopback
from postroom.brokers.shared_findings import low_disk, no_writes, risk
from postroom.errors import PostroomError

from . import faults, indexes, open_transactions, sequences, sweep
from .connection import PostgreSQLConnection, Server
from .link import Link
from .notifications import can_listen
from .schema import GENERATION, OLDEST, VERSION

PROBE_TIMEOUT: Final = 10.0
MAX_DEAD_ROWS: Final = 1_000_000
"""The number of dead rows, not yet vacuumed, above which a table causes a warning."""

MAX_CONNECTION_SHARE: Final = 0.8
"""The share of ``max_connections`` in use above which there is a warning."""

_DEFAULT_PASSWORDS: Final = ("postgres", "postroom", "password", "example", "changeme", "secret")

_SERVER: Final = """
SELECT current_setting('server_version'), current_setting('server_version_num')::int, pg_is_in_recovery(),
       current_setting('transaction_read_only') = 'on',
       current_setting('fsync') = 'on', current_setting('autovacuum') = 'on',
       pg_encoding_to_char(encoding), current_user, has_database_privilege(oid, 'CREATE'),
       (SELECT sum(numbackends) FROM pg_stat_database)::int, current_setting('max_connections')::int
FROM pg_database WHERE datname = current_database()
"""
_TABLES: Final = """
SELECT relname, has_table_privilege(oid, 'SELECT') AND has_table_privilege(oid, 'INSERT')
       AND has_table_privilege(oid, 'UPDATE') AND has_table_privilege(oid, 'DELETE')
FROM pg_class WHERE relnamespace = to_regnamespace($1) AND relkind = 'r' ORDER BY relname
"""
# current_schema() skips a schema that does not exist yet, which the second condition covers.
_DEFAULT_SCHEMA: Final = """
SELECT quote_ident(session_user), quote_ident(current_database())
WHERE current_schema() = $1 OR (current_user = $1 AND starts_with(current_setting('search_path'), '"$user"'))
"""
# The inner block is rolled back, so no consumer ever sees the row.
_TEST_WRITE: Final = """
DO $$ BEGIN
    INSERT INTO postroom.events (seq, lane, body) VALUES (-pg_backend_pid(), '', '');
    RAISE SQLSTATE 'PR000';
EXCEPTION WHEN SQLSTATE 'PR000' OR insufficient_privilege THEN NULL;
END $$
"""
# The setting is hidden from roles without pg_read_all_settings.
_FOLDERS: Final = """
SELECT setting, pg_tablespace_location(dattablespace), host(inet_server_addr()) FROM pg_settings, pg_database
WHERE name = 'data_directory' AND datname = current_database()
"""
_DEAD_ROWS: Final = """
SELECT relname, n_dead_tup, coalesce(greatest(last_vacuum, last_autovacuum)::text, 'never')
FROM pg_stat_all_tables WHERE schemaname = $1 AND n_dead_tup > $2 AND n_dead_tup > n_live_tup
"""


def server(server: Server) -> Generator[Finding, None, bool]:
    """Yields findings about the server and the tables, without creating any. Returns whether they can be used."""
    yield Finding.ok("versions", f"psycopg {psycopg.__version__}, libpq {psycopg.pq.version() // 10000}")
    started = time.monotonic()
    try:
        connection = PostgreSQLConnection(server)
    except (psycopg.Error, PostroomError) as error:
        yield Finding.problem(
            "server", faults.explain(error, server), "is it running, and are host, port and login right?"
        )
        return False
    try:
        return (yield from _check_server(connection, 1000 * (time.monotonic() - started)))
    except psycopg.Error as error:
        yield Finding.problem("server", faults.explain(error, server))
        return False
    finally:
        connection.close()


def _check_server(connection: PostgreSQLConnection, milliseconds: float) -> Generator[Finding, None, bool]:
    (row,) = connection.execute(_SERVER)
    (
        version,
        number,
        replica,
        read_only,
        has_fsync,
        vacuums,
        encoding,
        user,
        may_create,
        connected,
        max_connections,
    ) = row
    if number < OLDEST:
        yield Finding.problem("server", f"PostgreSQL {version} is too old", "upgrade it to 14 or later")
        return False
    if replica:
        yield Finding.problem(
            "server", "it is a replica, which cannot be written", "name the primary in the broker's URL"
        )
        return False
    if read_only:
        yield Finding.problem(
            "server",
            "default_transaction_read_only is on, as during a move: enqueueing fails, and workers wait",
            "name the new server in the broker's URL, or turn the setting off for this database and role",
        )
        return False
    yield Finding.ok("server", f"PostgreSQL {version} answers in {milliseconds:.0f} ms")
    risks = (
        (not has_fsync, "fsync is off: a crash of the machine can destroy the database", "ALTER SYSTEM RESET fsync"),
        (not vacuums, "autovacuum is off: the tables grow with each job", "ALTER SYSTEM RESET autovacuum"),
        (
            encoding not in ("UTF8", "SQL_ASCII"),
            f"the database has the encoding {encoding}: it refuses ids and names of steps with other letters",
            "give the broker a database with the encoding UTF8",
        ),
        (
            connected > MAX_CONNECTION_SHARE * max_connections,
            f"{connected} of {max_connections} connections are in use: it refuses further ones",
            "raise max_connections, or let web processes connect through PgBouncer",
        ),
        (
            not can_listen(connection),
            "a connection pooler does not forward notifications: an idle worker finds a new job up to a second later",
            "if that is too slow and your host offers a direct connection or session mode, give workers that URL",
        ),
    )
    yield from (Finding.warning("server", description, remedy) for applies, description, remedy in risks if applies)
    return (yield from _check_tables(connection, user, may_create=may_create))


def _check_tables(connection: PostgreSQLConnection, user: str, may_create: bool) -> Generator[Finding, None, bool]:
    server = connection.server
    schema = f'"{server.schema}"'
    for login, database in connection.execute(_DEFAULT_SCHEMA, (server.schema,)):
        yield Finding.warning(
            "role",
            f"the role {user} creates its tables in the schema {server.schema}, which is first in its search_path:"
            " if the application uses this role, excluding or dropping that schema loses the application's tables",
            f"move each table that the application has there with  ALTER TABLE {schema}.NAME SET SCHEMA public,"
            f" then run  ALTER ROLE {login} IN DATABASE {database} SET search_path = public  and restart it",
        )
    usable = dict(connection.execute(_TABLES, (schema,)))
    if not usable:
        ((has_schema,),) = connection.execute("SELECT to_regnamespace($1) IS NOT NULL", (schema,))
        if has_schema or may_create:
            yield Finding.warning(
                "tables",
                f"the schema {server.schema} has none yet, so no worker uses it and no queue was checked",
                "they are created on first use; if workers already run, give this command their settings",
            )
        else:
            create = f'CREATE SCHEMA {schema} AUTHORIZATION "{user}"'
            yield Finding.problem(
                "tables", f"this role may not create the schema {server.schema}", f"let an administrator run {create}"
            )
        return False
    if not all(usable.values()):
        yield Finding.problem(
            "tables",
            f"this role may not use those in {server.schema}",
            f"let their owner run {faults.grants(server)}",
        )
        return False
    ((version,),) = connection.execute("SELECT max(number) FROM postroom.version")
    if version is None:
        yield Finding.warning(
            "tables",
            f"those in {server.schema} have no version, as in a copy without rows, so no queue was checked",
            "their owner restores it at the first use, or by running what "
            f"`{shell_command(t'postroom sql --role {user}')}` prints",
        )
        return False
    if version // GENERATION > VERSION // GENERATION:
        yield Finding.problem(
            "tables", f"they were made by a newer Postroom ({version}, not {VERSION})", "upgrade Postroom here"
        )
        return False
    yield Finding.ok("tables", f"the schema {server.schema} has them, version {version}")
    for index in indexes.missing(connection):
        yield Finding.warning(
            "tables",
            f"the index {index.name} is not built yet, so lookups and polls cost more than they need to",
            "a worker builds it if its role owns the tables and no pooler is in between. Otherwise let their owner"
            f" run, outside a transaction:  {';  '.join(index.statements)}",
        )
    for sequence, target in connection.execute(sequences.BEHIND):
        yield Finding.problem(
            "tables",
            f"the sequence {sequence} is behind its table, as after a move: new jobs would overtake older ones",
            f"SELECT setval('{sequence}', {target})",
        )
    for queue, number in sweep.unreachable(connection).items():
        yield Finding.problem(
            "tables",
            f"{number:,} jobs of {queue} are out of every worker's reach, as after a move or a partial restore",
            "start a worker of that queue with this version of Postroom: it makes them ready within seconds",
        )
    for table, dead_rows, vacuumed in connection.execute(_DEAD_ROWS, (server.schema, MAX_DEAD_ROWS)):
        yield Finding.warning(
            "tables",
            f"{table} has {dead_rows:,} rows that are not in use (vacuumed: {vacuumed})",
            f"end old transactions, then  VACUUM {schema}.{table}",
        )
    return True


def hazards(link: Link) -> list[Problem]:
    """Returns the server's current problems: nearly full disks, transactions that were left open, and a failure to
    insert a test event. Raises psycopg.Error and BrokerError if the server cannot be read."""
    with link.use(PROBE_TIMEOUT) as connection:
        problems = [*_check_disks(connection), *open_transactions.find(connection.execute)]
    try:
        with link.use(PROBE_TIMEOUT) as connection:
            connection.execute(_TEST_WRITE)
    except psycopg.Error as error:
        problems.append(no_writes(faults.explain(error, link.server)))
    return problems


def _check_disks(connection: PostgreSQLConnection) -> Iterator[Problem]:
    """Yields a problem for each nearly full disk of the server, if it runs on this host. SQL has no function that
    returns the free space."""
    for data, tablespace, address in connection.execute(_FOLDERS):
        if address is None or is_loopback(address):
            for disk in find_nearly_full((data, f"{data}/pg_wal", tablespace)):
                yield low_disk(disk, "PostgreSQL")


def risks(server: Server) -> Iterator[tuple[str, Finding]]:
    """Yields warnings about a remote connection without TLS, and about a well-known password."""
    options: dict[str, Any] = {
        option.keyword.decode(): option.val.decode() for option in Conninfo.get_defaults() if option.val is not None
    }
    options |= conninfo_to_dict(server.conninfo)
    hosts = str(options.get("host", "")).split(",")
    # A host that begins with / or @ is a Unix socket.
    remote_hosts = [host for host in hosts if host and host[0] not in "/@" and not is_loopback(host)]
    if remote_hosts and options.get("sslmode") not in ("require", "verify-ca", "verify-full"):
        yield risk(
            "postroom.W008",
            f"payloads and password may be read on the way to {', '.join(remote_hosts)}:"
            " the URL does not insist on TLS",
            "add ?sslmode=verify-full, unless the network is private",
        )
    password = options.get("password")
    if password and password in (*_DEFAULT_PASSWORDS, options.get("user")):
        yield risk(
            "postroom.W009",
            f"the password of {options.get('user', 'this account')} is easy to guess",
            "give it another one (ALTER ROLE … PASSWORD …)",
        )
