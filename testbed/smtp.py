"""A real SMTP server that can fail at each stage of a session."""

import asyncio
import ssl
import threading
from collections.abc import Callable
from email import message_from_bytes, policy
from typing import Any

from aiosmtpd.smtp import SMTP, Envelope, Session
from msgspec import Struct

from testbed.waiting import STARTING

CUT, SILENT = "cut", "silent"
"""What a fault can be, besides the server's answer: the connection is cut, or nothing more is heard."""

Fault = Callable[[str, Envelope], str]
"""Gets the stage (``MAIL``, ``RCPT``, ``DATA``, or ``sent`` when the mail is accepted, but the client does not know)
and the mail so far. Returns an answer such as ``"450 later"``, ``CUT``, ``SILENT``, or nothing if all is well."""


class Received(Struct, frozen=True):
    """A mail that was accepted."""

    sender: str
    recipients: list[str]
    content: bytes

    def header(self, name: str) -> str:
        """The value of one header."""
        return str(message_from_bytes(self.content, policy=policy.default)[name]).strip()


class MailServer:
    """Listens on ``port`` while it is used as a context manager. ``received`` and ``sessions`` grow. ``tls``:
    encrypts from the beginning. ``starttls``: when the client asks for it."""

    def __init__(
        self,
        fault: Fault = lambda stage, mail: "",
        tls: ssl.SSLContext | None = None,
        starttls: ssl.SSLContext | None = None,
    ) -> None:
        self.fault = fault
        self._tls = tls
        self._starttls = starttls
        self.port = 0
        self.received: list[Received] = []
        self.sessions = 0
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)

    def __enter__(self) -> "MailServer":
        self._thread.start()
        server = asyncio.run_coroutine_threadsafe(self._listen(), self._loop).result(STARTING)
        self.port = server.sockets[0].getsockname()[1]
        return self

    def __exit__(self, *error: object) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(STARTING)

    async def _listen(self) -> asyncio.Server:
        return await self._loop.create_server(self._session, "127.0.0.1", 0, ssl=self._tls)

    def _session(self) -> SMTP:
        self.sessions += 1
        return SMTP(self, data_size_limit=1 << 25, hostname="localhost", tls_context=self._starttls, loop=self._loop)

    async def handle_MAIL(  # noqa: N802
        self, server: SMTP, session: Session, envelope: Envelope, address: str, options: list[str]
    ) -> str:
        """aiosmtpd calls this, and the next two."""
        envelope.mail_from = address
        return await self._answer("MAIL", server, envelope)

    async def handle_RCPT(  # noqa: N802
        self, server: SMTP, session: Session, envelope: Envelope, address: str, options: list[str]
    ) -> str:
        """Recipients are refused one by one."""
        envelope.rcpt_tos.append(address)
        answer = await self._answer("RCPT", server, envelope)
        if not answer.startswith("250"):
            envelope.rcpt_tos.pop()
        return answer

    async def handle_DATA(self, server: SMTP, session: Session, envelope: Envelope) -> str:  # noqa: N802
        """The mail is complete."""
        answer = await self._answer("DATA", server, envelope)
        if answer.startswith("250"):
            content = envelope.original_content or b""
            self.received.append(Received(envelope.mail_from or "", list(envelope.rcpt_tos), content))
            answer = await self._answer("sent", server, envelope)
        return answer

    async def _answer(self, stage: str, server: Any, envelope: Envelope) -> str:
        fault = self.fault(stage, envelope)
        if fault == SILENT:
            await asyncio.Event().wait()
        if fault == CUT:
            server.transport.abort()
            await asyncio.Event().wait()
        return fault or "250 OK"
