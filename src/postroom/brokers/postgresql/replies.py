"""The table ``replies``. Workers insert rows, and the process that sent the request collects them."""

import secrets
from typing import Final

from postroom.base.wire.reply import Reply
from postroom.brokers.tables.columns import decoded

from . import faults
from .connection import Server
from .link import ListeningLink

# $1 caller
_COLLECT: Final = """
DELETE FROM postroom.replies WHERE seq = ANY (ARRAY(
    SELECT seq FROM postroom.replies WHERE caller = $1 ORDER BY seq LIMIT 100 FOR UPDATE SKIP LOCKED))
RETURNING seq, id, body, headers
"""


class PostgreSQLReplies(ListeningLink):
    """Implements ``tables.requests.Replies``."""

    def __init__(self, server: Server) -> None:
        super().__init__(server)
        self.address = secrets.token_hex(8)

    def hear(self) -> list[str]:
        """Returns the pending notifications that announce a reply to this address, and the empty ones that ask for a
        poll."""
        return [payload for payload in super().hear() if payload in ("", f"reply {self.address}")]

    def fetch(self) -> list[tuple[str, Reply]]:
        with faults.as_broker_error(self.server), self.use() as connection:
            rows = connection.execute(_COLLECT, (self.address,))
        return [(identity, Reply(decoded(headers), body)) for _, identity, body, headers in sorted(rows)]
