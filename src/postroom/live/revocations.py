"""Which tokens were revoked. Every live server reads it from the same stream.

With Django's sessions in signed cookies, the server cannot end a session, so a sign-out may take until the token
expires. Outside Flask, a mount's requests are ordinary ones: if every request prolongs a session, exempt those below
the mount.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

import msgspec

from postroom.base.wire.stream import Entry, StreamChanged, StreamReader
from postroom.errors import BrokerError
from postroom.extend import Broker

from .connections import TOKEN_EXPIRED, TOKEN_REVOKED
from .send import REVOKED
from .token import LIFETIME, Claims
from .users import DIGEST_PREFIX, digest

log = logging.getLogger("postroom.live")

READ_WITHIN: Final = 60.0
"""Seconds allowed for reading the revocations of the last hour."""

Revoked = str | tuple[str, str]
"""The subject of a revocation: a user, or one session of a user."""


class TokenRevocations:
    """Tracks revoked tokens. ``retry`` repeats a failed read. ``changed`` is called after a revocation."""

    def __init__(
        self,
        broker: Broker,
        retry: Callable[[Callable[[], Awaitable[StreamReader]]], Awaitable[StreamReader]],
        changed: Callable[[], None],
    ) -> None:
        self._broker = broker
        self._retry = retry
        self._changed = changed
        self._revoked: dict[Revoked, float] = {}  # tokens issued until then are void
        self._has_digests = False  # most applications revoke by id, and need not hash each client's name
        self._known: dict[str, float] = {}  # the ids of the entries, and when they were appended
        self._renewed_before = 0.0  # all tokens issued until then must be renewed

    def void(self, claims: Claims) -> str:
        """Returns why this token is no longer valid; empty if it is valid."""
        for user in (claims.user, digest(claims.user)) if self._has_digests else (claims.user,):
            for revoked in (user, (user, claims.session)):
                if claims.issued <= self._revoked.get(revoked, 0.0):
                    return TOKEN_REVOKED
        return TOKEN_EXPIRED if claims.issued <= self._renewed_before else ""

    async def read(self) -> StreamReader:
        """Applies the last hour's revocations (older tokens have expired), and returns a reader for new ones. If that
        takes longer than ``READ_WITHIN``, all tokens issued so far count as expired. Raises BrokerError."""
        newest = await asyncio.to_thread(self._broker.newest, REVOKED)
        reader = await asyncio.to_thread(self._broker.reader, REVOKED, None, LIFETIME)
        # If the newest entry is within a minute of being too old for the reader, it may never arrive: do not wait.
        offset = newest.offset if newest.message.published < time.time() - LIFETIME + 60 else -1
        try:
            async with asyncio.timeout(READ_WITHIN):
                while offset < newest.offset:
                    entries = await reader.read()
                    self._add(entries)
                    offset = entries[-1].offset
        except TimeoutError:
            log.warning(
                "postroom live could not read in time which tokens were revoked in the last hour. To be safe, it "
                "treats all existing tokens as expired, so every client needs a new token"
            )
            self._renewed_before = time.time()
        except BrokerError:
            await reader.close()
            raise
        return reader

    async def follow(self, reader: StreamReader) -> None:
        """Applies new revocations until cancelled. If the stream was replaced, reads it again, and all tokens issued
        so far count as expired."""
        while True:
            try:
                self._add(await reader.read())
            except StreamChanged as error:
                log.warning(
                    "%s, so revoked tokens may be unknown. To be safe, postroom live treats all existing tokens as "
                    "expired, so every client needs a new token",
                    error,
                )
                await reader.close()
                reader = await self._retry(self.read)
                self._renewed_before = time.time()
                self._changed()

    def _add(self, entries: Sequence[Entry]) -> None:
        """Applies the revocations in ``entries`` except duplicates, forgets those older than a token's lifetime, and
        calls ``changed``. Each invalidates the tokens issued before the time in its entry, so all servers refuse the
        same tokens, whenever they started."""
        for entry in entries:
            appended = entry.message.published
            if self._known.setdefault(entry.message.id, appended) != appended:
                continue
            with suppress(msgspec.DecodeError, UnicodeDecodeError):  # the first entry names nobody
                revoked = msgspec.json.decode(entry.message.body, type=Revoked)
                self._has_digests |= DIGEST_PREFIX in str(revoked)
                self._revoked[revoked] = max(appended, self._revoked.get(revoked, 0.0))
        oldest = time.time() - LIFETIME
        self._revoked = {revoked: moment for revoked, moment in self._revoked.items() if moment > oldest}
        self._known = {entry_id: moment for entry_id, moment in self._known.items() if moment > oldest}
        self._changed()
