import asyncio
import signal
from typing import Any

from django.core.management.base import BaseCommand, CommandParser

from postroom.processors.inbound_mail.accept import LARGEST, accept, recipient_rejection

try:
    from aiosmtpd.lmtp import LMTP
    from aiosmtpd.smtp import Envelope, Session
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        f"mail_server needs aiosmtpd: pip install 'postroom[inbound-mail]' ({error})", name=error.name
    ) from None


class Command(BaseCommand):
    """Runs an LMTP server until it gets SIGTERM, SIGINT or SIGHUP."""

    help = "Receives mails from your mail server, over LMTP."
    requires_system_checks = ()

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "address",
            nargs="?",
            default="127.0.0.1:8024",
            help="HOST:PORT, by default 127.0.0.1:8024; port 0: a free one",
        )

    def handle(self, *args: Any, **options: Any) -> None:
        """Starts the server, and prints its address once it is listening."""
        host, _, port = options["address"].rpartition(":")
        asyncio.run(self._serve(host.strip("[]"), int(port)))

    async def _serve(self, host: str, port: int) -> None:
        loop = asyncio.get_running_loop()
        stop = asyncio.Event()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, stop.set)
        if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # A deploy sends it, and nohup ignores it.
            loop.add_signal_handler(signal.SIGHUP, stop.set)
        server = await loop.create_server(lambda: MailServer(loop), "" if host == "*" else host, port)
        name, port = server.sockets[0].getsockname()[:2]
        self.stdout.write(f"receiving mails on {name}:{port}")
        self.stdout.flush()
        await stop.wait()
        server.close()


class Handler:
    """The aiosmtpd handler that validates recipients and accepts mails."""

    async def handle_RCPT(  # noqa: N802
        self, server: MailServer, session: Session, envelope: Envelope, address: str, options: list[str]
    ) -> str:
        """Refuses unknown addresses before the mail is sent."""
        reply = recipient_rejection(address)
        if not reply:
            envelope.rcpt_tos.append(address)
        return reply or "250 2.1.5 OK"

    async def handle_DATA(self, server: MailServer, session: Session, envelope: Envelope) -> str:  # noqa: N802
        """Publishes the mail, and returns one reply line for each recipient."""
        sender = (envelope.mail_from or "").strip("<>")
        content = envelope.original_content or b""
        return "\r\n".join(await asyncio.to_thread(accept, sender, envelope.rcpt_tos, content))


class MailServer(LMTP):
    """An LMTP server that always replies to a mail once for each recipient, as the protocol requires. aiosmtpd alone
    sends a single reply if it refuses the mail itself."""

    line_length_limit = LARGEST  # not all mail servers wrap long lines

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(
            Handler(),
            data_size_limit=LARGEST,
            enable_SMTPUTF8=True,
            hostname="localhost",
            ident="Postroom",
            loop=loop,
        )
        self._replies_due = 0

    async def push(self, status: Any) -> None:
        """Sends a reply. A single reply to the mail's data is repeated for each recipient."""
        due, self._replies_due = self._replies_due, 0
        if due and "\r\n" not in status:
            status = "\r\n".join([status] * due)
        await super().push(status)
        if status.startswith("354"):  # the mail's data follows
            assert self.envelope is not None
            self._replies_due = len(self.envelope.rcpt_tos)
