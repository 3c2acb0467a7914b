"""Finds the addresses and the bytes that SMTP needs for a message."""

from email.utils import parseaddr
from typing import Any

from django.core.mail import EmailMessage
from django.core.mail.backends.smtp import EmailBackend as SMTPBackend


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
        # Django reads no settings if there is an alias.
        super().__init__(host="localhost", alias="postroom")
        self.connection: Any = self

    def sendmail(self, sender: str, recipients: list[str], content: bytes) -> None:
        self.sent = sender, recipients, content
