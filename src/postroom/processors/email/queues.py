"""The queues of outgoing mail, and their payload."""

from dataclasses import dataclass, field
from typing import Any

from postroom import Queue


@dataclass
class OutgoingAttachment:
    """An attached file, whose content is ``text`` or ``data``, or a complete MIME ``part``."""

    name: str | None = None
    type: str | None = None
    text: str | None = None
    data: bytes = b""
    part: bytes = b""


@dataclass
class Mail:
    """The fields of Django's EmailMessage. The MIME message is built in the worker, because building it is slow.

    ``typed`` holds further attributes of the message, such as ``content_subtype``, encoded by ``attributes.pack``.
    Mails that release 0.10 or earlier has stored have some of them in ``options``, as plain JSON.
    ``whole`` is the rendered message, if its class builds it in its own way. ``only``, if not empty,
    restricts delivery to these recipients. ``mailer`` is the alias to send with, or "" for the default.
    ``is_single`` says that the mail is not part of a mailing, so it gets the next free connection.
    ``is_report`` says that a logging handler has sent it.

    If the mail is too large for an event, ``stored`` is the primary key of the ``StoredMail`` that holds it. The
    event then has only the subject and the first recipients, so that a dead letter can be recognized."""

    message_id: str
    date: str = ""
    # Lists read only the beginning of a payload, so the recipients and the subject come before the body.
    only: list[str] = field(default_factory=list)
    to: list[str] = field(default_factory=list)
    cc: list[str] = field(default_factory=list)
    bcc: list[str] = field(default_factory=list)
    subject: str = ""
    body: str = ""
    sender: str = ""
    reply_to: list[str] = field(default_factory=list)
    headers: dict[str, str] = field(default_factory=dict)
    alternatives: list[tuple[str, str]] = field(default_factory=list)
    attachments: list[OutgoingAttachment] = field(default_factory=list)
    options: dict[str, Any] = field(default_factory=dict)
    whole: bytes = b""
    stored: int | None = None
    typed: dict[str, Any] = field(default_factory=dict)
    mailer: str = ""
    is_single: bool = False
    is_report: bool = False


# Retries last five days, as those of mail servers do (RFC 5321, section 4.5.4.1). The backoff grows to an hour, and
# averages half an hour.
MAX_ATTEMPTS = 250
MAX_WAIT = 5 * 86400.0
"""Seconds after its first failure at which a mail no longer waits for an outage, which counts no attempts."""

emails = Queue("email", Mail, max_attempts=MAX_ATTEMPTS, backoff=30)

# Many mails that are sent in one call have their own queue, where a long backlog is normal.
bulk_emails = Queue("email_bulk", Mail, max_attempts=MAX_ATTEMPTS, backoff=30)
