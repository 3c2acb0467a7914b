"""Sends mails over one SMTP connection, and classifies the server's errors as permanent or temporary."""

import smtplib
from email.utils import parseaddr
from typing import Any

from django.core.mail import EmailMessage
from django.core.mail.backends.smtp import EmailBackend as SMTPBackend

from postroom import Bury

DEFAULT_TIMEOUT = 60.0
"""Seconds that the server may take to reply, unless Django's settings give a timeout."""

_AUTHENTICATION_REQUIRED = 530  # or TLS required: the settings are at fault, and not the mail


def address_of(mailbox: str) -> str:
    """Returns the address in a mailbox such as ``Ada <Ada@example.com>``, in lower case."""
    return parseaddr(mailbox)[1].lower()


def render_for_smtp(message: EmailMessage) -> tuple[str, list[str], bytes]:
    """Returns the envelope sender, the envelope recipients and the content, exactly as Django would send them to the
    server. Raises ValueError if the message is malformed."""
    recorder = _RecordingBackend()
    recorder.send_messages([message])
    return recorder.sent


class _RecordingBackend(SMTPBackend):
    """An SMTP backend that acts as its own connection, and stores the mail in ``sent`` instead of sending it."""

    sent: tuple[str, list[str], bytes]

    def __init__(self) -> None:
        # Django 6.1 reads no settings if there is an alias. Older versions ignore it.
        super().__init__(host="localhost", alias="postroom")
        self.connection: Any = self

    def sendmail(self, sender: str, recipients: list[str], content: bytes) -> None:
        # Before Django 6, the addresses can include display names.
        self.sent = parseaddr(sender)[1], [parseaddr(recipient)[1] for recipient in recipients], content


class SmtpSession:
    """The connection of one of Django's SMTP backends. It is opened for the first mail, and again after errors."""

    def __init__(self, backend: SMTPBackend) -> None:
        self._backend: Any = backend
        if backend.timeout is None:
            self._backend.timeout = DEFAULT_TIMEOUT

    def close(self) -> None:
        self._backend.close()

    def send(self, sender: str, recipients: list[str], content: bytes) -> list[str]:
        """Sends a mail, and returns the recipients that the server refused, permanently or temporarily, if there are
        several.

        If the mail itself or its only recipient is refused, this raises Bury for a permanent error (5xx except 530)
        and SMTPResponseException otherwise. Connection errors are passed on."""
        self._connect()
        try:
            return list(self._backend.connection.sendmail(sender, recipients, content))
        except smtplib.SMTPRecipientsRefused as error:  # nobody gets the mail
            if len(recipients) > 1:
                return recipients
            code, answer = error.recipients[recipients[0]]
        except smtplib.SMTPResponseException as error:
            code, answer = error.smtp_code, error.smtp_error  # type: ignore[assignment] # it is bytes here
        except BaseException:  # including the handler's time limit
            self._abort()
            raise
        reply_text = answer.decode("utf-8", "replace")
        if code >= 500 and code != _AUTHENTICATION_REQUIRED:
            raise Bury(f"the mail server refused it: {code} {reply_text}")
        raise smtplib.SMTPResponseException(code, reply_text)

    def _connect(self) -> None:
        """Opens the connection, or checks the open one with NOOP and reopens it if necessary.

        Servers close idle connections. If that were noticed only while sending, it would be unknown whether the mail
        was sent."""
        if self._backend.connection is not None:
            try:
                alive = self._backend.connection.noop()[0] == 250
            except (OSError, smtplib.SMTPException):
                alive = False
            if not alive:
                self._abort()
        try:
            self._backend.open()
        except BaseException as error:  # the next mail must not use an unauthenticated connection
            self._abort()
            if isinstance(error, OSError) and not isinstance(error, smtplib.SMTPException) and error.errno:
                error.filename = f"{self._backend.host}:{self._backend.port}"  # makes the message name the server
            raise

    def _abort(self) -> None:
        """Closes the connection without sending QUIT, which would wait for a server that may not reply."""
        connection, self._backend.connection = self._backend.connection, None
        if connection is not None:
            connection.close()
