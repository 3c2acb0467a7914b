"""Sends mails over one SMTP connection, and turns the server's answers into what happens next."""

import smtplib
from email.utils import parseaddr
from typing import Any

from django.core.mail import EmailMessage
from django.core.mail.backends.smtp import EmailBackend as SMTPBackend

from postroom import Bury

SILENCE = 60.0
"""Seconds that the server may take for an answer, unless Django's settings say something else."""

_SERVER_WANTS_LOGIN = 530  # or TLS. So the settings are wrong, and not the mail


def address_of(mailbox: str) -> str:
    """The address in ``Ada <Ada@example.com>``, in lower case."""
    return parseaddr(mailbox)[1].lower()


def as_sent(message: EmailMessage) -> tuple[str, list[str], bytes]:
    """The sender's address, those of the recipients, and the mail, exactly as Django would give them to the server.
    Raises ValueError if the message is malformed."""
    recorder = _Recorder()
    recorder.send_messages([message])
    return recorder.sent


class _Recorder(SMTPBackend):
    """Django's backend, with itself as the connection."""

    sent: tuple[str, list[str], bytes]

    def __init__(self) -> None:
        # Django 6.1 reads no settings if there is an alias. Older versions ignore it.
        super().__init__(host="localhost", alias="postroom")
        self.connection: Any = self

    def sendmail(self, sender: str, recipients: list[str], content: bytes) -> None:
        # Before Django 6 the addresses can have names.
        self.sent = parseaddr(sender)[1], [parseaddr(recipient)[1] for recipient in recipients], content


class Session:
    """The connection of one of Django's SMTP backends. It is opened for the first mail, and again after errors."""

    def __init__(self, backend: SMTPBackend) -> None:
        self._backend: Any = backend
        if backend.timeout is None:
            self._backend.timeout = SILENCE

    def close(self) -> None:
        self._backend.close()

    def send(self, sender: str, recipients: list[str], content: bytes) -> list[str]:
        """Returns those of several recipients that the server refuses, for good or for now. Raises Bury if it refuses
        the mail for good (5xx), SMTPResponseException if only for now, and other errors if the connection fails."""
        self._connect()
        try:
            return list(self._backend.connection.sendmail(sender, recipients, content))
        except smtplib.SMTPRecipientsRefused as error:  # nobody gets the mail
            if len(recipients) > 1:
                return recipients
            code, answer = error.recipients[recipients[0]]
        except smtplib.SMTPResponseException as error:
            code, answer = error.smtp_code, error.smtp_error  # type: ignore[assignment] # it is bytes here
        except BaseException:  # also the time limit
            self._hang_up()
            raise
        words = answer.decode("utf-8", "replace")
        if code >= 500 and code != _SERVER_WANTS_LOGIN:
            raise Bury(f"the mail server refused it: {code} {words}")
        raise smtplib.SMTPResponseException(code, words)

    def _connect(self) -> None:
        """Servers close idle connections. If we noticed that only while sending, we could not know whether the mail
        was sent."""
        if self._backend.connection is not None:
            try:
                alive = self._backend.connection.noop()[0] == 250
            except (OSError, smtplib.SMTPException):
                alive = False
            if not alive:
                self._hang_up()
        try:
            self._backend.open()
        except BaseException as error:  # the next mail must not go out on a connection without a login
            self._hang_up()
            if isinstance(error, OSError) and not isinstance(error, smtplib.SMTPException) and error.errno:
                error.filename = f"{self._backend.host}:{self._backend.port}"  # so its text says which server
            raise

    def _hang_up(self) -> None:
        """Closes the connection at once. SMTP's QUIT would wait for the server, which may not answer."""
        connection, self._backend.connection = self._backend.connection, None
        if connection is not None:
            connection.close()
