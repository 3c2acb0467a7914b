"""Finds out whether a connection receives notifications.

A proxy hides the server's process id whether it keeps one session for each client or shares the sessions by
transaction. Only in the first case does LISTEN work, and only a trial tells the two apart.
"""

import secrets
import select
import time
from contextlib import closing
from typing import Final

import psycopg

from postroom.errors import BrokerError

from .connection import SETUP_TIMEOUT, PostgreSQLConnection

TRIAL_TIMEOUT: Final = 0.5
"""Seconds after its commit within which the notification of a trial must arrive."""


def can_listen(connection: PostgreSQLConnection) -> bool:
    """Returns whether notifications reach this connection while it is idle. Behind a proxy, a second connection sends
    one. A trial that fails, as when the proxy refuses LISTEN or a second connection, counts as no."""
    if connection.direct:
        return True
    # A pooler may leave a shared session listening, so the channel is never used again.
    channel = f"postroom_trial_{secrets.token_hex(8)}"
    try:
        with closing(PostgreSQLConnection(connection.server)) as sender:
            sender.give_up_at(time.monotonic() + SETUP_TIMEOUT)
            connection.execute(f"LISTEN {channel}")
            sender.execute("SELECT pg_notify($1, $1)", (channel,))
        has_arrived = _wait_for(connection, channel)
        connection.execute(f"UNLISTEN {channel}")
    except psycopg.Error, BrokerError:
        return False
    return has_arrived


def _wait_for(connection: PostgreSQLConnection, payload: str) -> bool:
    """Returns whether the notification arrives in time. Sends nothing meanwhile, because a pooler could answer a
    statement from the very session that listens."""
    deadline = time.monotonic() + TRIAL_TIMEOUT
    poll = select.poll()
    poll.register(connection.fileno(), select.POLLIN)
    while payload not in connection.notifications():
        seconds_left = deadline - time.monotonic()
        if seconds_left <= 0:
            return False
        poll.poll(seconds_left * 1000)
    return True
