"""Classifies PostgreSQL's errors, and turns them into messages with the server's name and a remedy."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import psycopg
from psycopg import errors
from psycopg.conninfo import conninfo_to_dict

from postroom.brokers.interface.publishing import ValueRefused
from postroom.errors import BrokerError, PostroomError

from . import schema
from .connection import Server

_ROUTE: Final = re.compile(
    r'connection (?:failed|is bad): (?:connection to server .*?"(?: \(.*?\))?(?:, port \d+)? failed: )?(?:[A-Z]+: +)?'
)
"""Matches the prefix before the reason for a failed connection."""

_PERMANENT: Final = re.compile(
    "password authentication failed|no password supplied|no pg_hba.conf entry|does not exist|is not permitted to"
    " log in|permission denied|does not support SSL|certificate verify failed|invalid .* value|no such user|no such"
    " database"
)
"""Matches the permanent reasons. The driver has no SQLSTATE for a refused connection."""

_DATA_ERROR_CLASSES: Final = ("22", "23", "54", "P0")
"""The SQLSTATE classes for invalid data, a violated constraint, an exceeded limit and an error in PL/pgSQL."""
_DISCONNECT_PREFIXES: Final = ("080", "57P")
"""The SQLSTATE prefixes for a failed connection, and for one that the server has ended, as at a shutdown."""


def is_permanent(error: Exception) -> bool:
    """Returns whether the error is permanent, so that retrying is pointless."""
    if isinstance(error, PostroomError | errors.InsufficientPrivilege):
        return True
    if isinstance(error, psycopg.ProgrammingError) and error.sqlstate is None:  # a value in the URL
        return True
    reasons = _refusals(error)
    return bool(reasons) and all(_PERMANENT.search(reason) for reason in reasons)


def is_data_error(error: Exception) -> bool:
    """Returns whether the server has refused only the values of one statement: because of a character that the
    database's encoding lacks, a value too large for an index, a constraint or a trigger."""
    return isinstance(error, psycopg.Error) and (error.sqlstate or "")[:2] in _DATA_ERROR_CLASSES


def is_pooler_refusal(error: Exception) -> bool:
    """Returns whether PgBouncer has refused a transaction without forwarding it, as it does for
    ``server_login_retry`` seconds after it has failed to reach the server. Only the text tells this from the loss of
    a server during a commit, which has the same SQLSTATE."""
    return isinstance(error, errors.ProtocolViolation) and "server login has been failing" in str(error)


def explain(error: Exception, server: Server) -> str:
    """Returns a message that explains the error, with a remedy if one is known."""
    if isinstance(error, PostroomError):
        return str(error)
    if reasons := _refusals(error):
        return f"cannot connect to {server.shown}: {'; '.join(reasons)}"
    detail = str(error).strip().partition("\n")[0]
    match error:
        case errors.InsufficientPrivilege():
            return f"{server.shown}: {detail}; the owner of the schema must run: {grants(server)}"
        case errors.ReadOnlySqlTransaction():
            return (
                f"{server.shown} is read-only: it is a replica, or default_transaction_read_only is on, as during a"
                " move; name the primary in the broker's URL, or turn that setting off"
            )
        case errors.DiskFull():
            return f"the disk of {server.shown} is full: make room"
        case errors.ProgramLimitExceeded():
            return f"a job is larger than PostgreSQL can keep ({detail}): make its payload or its id smaller"
        case errors.UntranslatableCharacter():
            return f"{server.shown} cannot keep this text ({detail}): use a database with the encoding UTF8"
        case errors.LockNotAvailable():
            return f"{server.shown}: another session has locked what this needs ({detail}): try again"
        case psycopg.OperationalError() if error.sqlstate is None or error.sqlstate[:3] in _DISCONNECT_PREFIXES:
            return f"the connection to {server.shown} was lost: {detail}"
    return f"{server.shown}: {detail}"


def failure(error: Exception, server: Server) -> BrokerError:
    """Converts an error into the BrokerError to raise, with ``permanent`` set if retrying is pointless. It is
    ``ValueRefused`` if the server has rejected a value."""
    refused = is_data_error(error)
    failure = (ValueRefused if refused else BrokerError)(explain(error, server))
    failure.permanent = refused or is_permanent(error)
    return failure


def grants(server: Server) -> str:
    """Returns the GRANT statements that let this role use tables that another role owns."""
    role = server.role or conninfo_to_dict(server.conninfo).get("user", "USER")
    return "; ".join(schema.grants(server.schema, f'"{role}"'))


@contextmanager
def as_broker_error(server: Server) -> Iterator[None]:
    try:
        yield
    except psycopg.Error as error:
        raise failure(error, server) from error


def _refusals(error: Exception) -> list[str]:
    """Returns the distinct reasons why the hosts could not be connected to, or nothing for any other error."""
    if not isinstance(error, psycopg.OperationalError) or error.sqlstate is not None:
        return []
    if isinstance(error, errors.ConnectionTimeout):
        return ["no answer in time"]
    text = str(error)
    if text.startswith("failed to resolve host"):
        return [text]
    reasons = [_ROUTE.split(line, maxsplit=1)[1:] for line in text.splitlines()]
    return list(dict.fromkeys(reason for line_reasons in reasons for reason in line_reasons))
