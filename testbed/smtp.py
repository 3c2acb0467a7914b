"""A real SMTP server that can fail at each stage of a session, and can have the limits of a provider."""

import asyncio
import base64
import ssl
import threading
import time
from collections.abc import Callable
from email import message_from_bytes, policy
from typing import Any

from aiosmtpd.smtp import MISSING, SMTP, Envelope, Session
from msgspec import Struct

from testbed.waiting import STARTUP_TIMEOUT

CUT, SILENT = "cut", "silent"
"""The faults that are not SMTP replies: the server drops the connection, or stops responding."""

TOO_MANY_CONNECTIONS = "421 4.7.0 localhost Error: too many connections from 127.0.0.1"  # Postfix
TOO_MANY_MAILS_AT_ONCE = "432 4.3.2 Concurrent connections limit exceeded"  # Microsoft 365
QUOTA_EXCEEDED = "550 5.4.5 Daily user sending limit exceeded"  # Gmail, as are the next three
WRONG_PASSWORD = "535 5.7.8 Username and Password not accepted"
LOGIN_REQUIRED = "530 5.7.0 Authentication Required"
LOGIN_EXPIRED = "421 4.7.0 Connection expired, try reconnecting"

Fault = Callable[[str, Envelope], str]
"""A function of the stage and the envelope so far. The stage is ``MAIL``, ``RCPT``, ``DATA``, or ``sent`` between
accepting a mail and confirming it. It returns a reply such as ``"450 later"``, ``CUT``, ``SILENT``, or an empty
string for no fault."""


class Received(Struct, frozen=True):
    """An accepted mail. ``at`` is the ``time.time()`` at which the server accepted it."""

    sender: str
    recipients: list[str]
    content: bytes
    at: float

    def header(self, name: str) -> str:
        """Returns the value of a header."""
        return str(message_from_bytes(self.content, policy=policy.default)[name]).strip()


class MailServer:
    """Listens on ``port`` while it is used as a context manager. With ``tls`` it uses implicit TLS, and with
    ``starttls`` it offers STARTTLS.

    The other arguments are also attributes, which may be changed while the server runs:

    - ``seconds_per_mail``: how long it takes to accept a mail. The mail arrives even if the client leaves meanwhile.
    - ``connection_limit``: a further connection is greeted with ``TOO_MANY_CONNECTIONS`` and closed.
    - ``limit_after_data``: admits every connection instead, and answers ``TOO_MANY_MAILS_AT_ONCE`` while
      ``connection_limit`` other mails spend their ``seconds_per_mail``.
    - ``quota``: when it has accepted so many mails in all, it answers each further one with ``QUOTA_EXCEEDED``.
    - ``password``: clients must log in with it, under any name. After a change, a connection that logged in with the
      old one gets ``LOGIN_EXPIRED`` for its next mail.

    It records:

    - ``received``: the mails.
    - ``sessions``: the number of all connections, including the refused ones.
    - ``open_connections`` and ``most_connections``: how many admitted ones there are, and were at once.
    - ``refused_for_limit``, ``refused_for_quota`` and ``refused_logins``: the time of each refusal, by ``time.time``.
    """

    def __init__(
        self,
        fault: Fault = lambda stage, mail: "",
        tls: ssl.SSLContext | None = None,
        starttls: ssl.SSLContext | None = None,
        *,
        seconds_per_mail: float = 0,
        connection_limit: int | None = None,
        limit_after_data: bool = False,
        quota: int | None = None,
        password: str | None = None,
    ) -> None:
        self.fault = fault
        self.seconds_per_mail = seconds_per_mail
        self.connection_limit = connection_limit
        self.limit_after_data = limit_after_data
        self.quota = quota
        self.password = password
        self._tls = tls
        self._starttls = starttls
        self.port = 0
        self.received: list[Received] = []
        self.sessions = 0
        self.most_connections = 0
        self.refused_for_limit: list[float] = []
        self.refused_for_quota: list[float] = []
        self.refused_logins: list[float] = []
        self._connections: set[SMTP] = set()
        self._mails_in_progress = 0
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)

    def __enter__(self) -> MailServer:
        self._thread.start()
        server = asyncio.run_coroutine_threadsafe(self._listen(), self._loop).result(STARTUP_TIMEOUT)
        self.port = server.sockets[0].getsockname()[1]
        return self

    def __exit__(self, *error: object) -> None:
        asyncio.run_coroutine_threadsafe(self._stop(), self._loop)
        self._thread.join(STARTUP_TIMEOUT)

    @property
    def open_connections(self) -> int:
        return len(self._connections)

    async def _listen(self) -> asyncio.Server:
        return await self._loop.create_server(self._session, "127.0.0.1", 0, ssl=self._tls)

    async def _stop(self) -> None:
        """Ends the open sessions first. A pending task would log an error when it is collected, in a later test."""
        sessions = asyncio.all_tasks() - {asyncio.current_task()}
        for session in sessions:
            session.cancel()
        await asyncio.gather(*sessions, return_exceptions=True)
        self._loop.stop()

    def _session(self) -> asyncio.Protocol:
        self.sessions += 1
        if not self.limit_after_data and self._is_at_limit(self.open_connections):
            self.refused_for_limit.append(time.time())
            return _RefusedConnection()
        connection = _Connection(
            self,
            on_lost=self._connections.discard,
            data_size_limit=1 << 25,
            hostname="localhost",
            tls_context=self._starttls,
            auth_require_tls=self.password is None,
            auth_exclude_mechanism=["LOGIN"],  # smtplib tries each mechanism, so one login would be refused twice.
            loop=self._loop,
        )
        self._connections.add(connection)
        self.most_connections = max(self.most_connections, self.open_connections)
        return connection

    def _is_at_limit(self, in_use: int) -> bool:
        return self.connection_limit is not None and in_use >= self.connection_limit

    async def handle_AUTH(  # noqa: N802
        self, server: SMTP, session: Session, envelope: Envelope, arguments: list[str]
    ) -> object:
        """Checks the password, which smtplib sends with ``AUTH PLAIN``. aiosmtpd calls the ``handle_`` methods."""
        if self.password is None:
            return MISSING
        password = base64.b64decode(arguments[1]).decode().rpartition("\0")[2]
        if password != self.password:
            self.refused_logins.append(time.time())
            return WRONG_PASSWORD
        session.authenticated = True
        session.auth_data = password
        return "235 2.7.0 Accepted"

    async def handle_MAIL(  # noqa: N802
        self, server: SMTP, session: Session, envelope: Envelope, address: str, options: list[str]
    ) -> str:
        """Checks the login, and records the sender."""
        if self.password is not None and session.auth_data != self.password:
            return LOGIN_EXPIRED if session.authenticated else LOGIN_REQUIRED
        envelope.mail_from = address
        return await self._answer("MAIL", server, envelope)

    async def handle_RCPT(  # noqa: N802
        self, server: SMTP, session: Session, envelope: Envelope, address: str, options: list[str]
    ) -> str:
        """Adds a recipient, unless the fault refuses it."""
        envelope.rcpt_tos.append(address)
        answer = await self._answer("RCPT", server, envelope)
        if not answer.startswith("250"):
            envelope.rcpt_tos.pop()
        return answer

    async def handle_DATA(self, server: SMTP, session: Session, envelope: Envelope) -> str:  # noqa: N802
        """Accepts a complete mail, unless the fault, the connection limit or the quota refuses it."""
        answer = await self._answer("DATA", server, envelope)
        if not answer.startswith("250"):
            return answer
        if self.limit_after_data and self._is_at_limit(self._mails_in_progress):
            self.refused_for_limit.append(time.time())
            return TOO_MANY_MAILS_AT_ONCE
        if self.quota is not None and len(self.received) + self._mails_in_progress >= self.quota:
            self.refused_for_quota.append(time.time())
            return QUOTA_EXCEEDED
        self._mails_in_progress += 1
        await asyncio.shield(self._accept(envelope))
        return await self._answer("sent", server, envelope)

    async def _accept(self, envelope: Envelope) -> None:
        await asyncio.sleep(self.seconds_per_mail)
        content = envelope.original_content or b""
        self.received.append(Received(envelope.mail_from or "", list(envelope.rcpt_tos), content, time.time()))
        self._mails_in_progress -= 1

    async def _answer(self, stage: str, server: Any, envelope: Envelope) -> str:
        fault = self.fault(stage, envelope)
        if fault == SILENT:
            await asyncio.Event().wait()
        if fault == CUT:
            server.transport.abort()
            await asyncio.Event().wait()
        return fault or "250 OK"


class _Connection(SMTP):
    """An SMTP session that calls ``on_lost`` when its connection closes."""

    def __init__(self, handler: MailServer, on_lost: Callable[[SMTP], None], **options: Any) -> None:
        super().__init__(handler, **options)
        self._on_lost = on_lost

    def connection_lost(self, error: Exception | None) -> None:
        self._on_lost(self)
        super().connection_lost(error)


class _RefusedConnection(asyncio.Protocol):
    def connection_made(self, transport: Any) -> None:
        transport.write(f"{TOO_MANY_CONNECTIONS}\r\n".encode())
        transport.close()
