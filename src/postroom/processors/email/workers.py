"""The handler that sends queued mails."""

import logging
import threading
import time
from collections.abc import Sequence
from dataclasses import replace
from email import message_from_bytes, policy
from email.errors import MessageError
from email.message import EmailMessage as ParsedMail
from email.message import Message
from email.mime.base import MIMEBase
from typing import Any

import django
import msgspec
from django.conf import settings
from django.core.mail import EmailAlternative, EmailMultiAlternatives
from django.core.mail.backends.filebased import EmailBackend as FileBackend
from django.db import DatabaseError
from django.dispatch import Signal

from postroom import Bury, Drop, Worker, assign_queue, current_event

from .attributes import unpack
from .backend import publish
from .models import StoredMail
from .queues import Mail, bulk_emails, emails
from .sending import create_backend, is_plain_smtp
from .signals import mail_refused, mail_sent
from .smtp import SmtpSession, address_of, render_for_smtp

log = logging.getLogger(__name__)

BULK_WAIT_THRESHOLDS = (6 * 3600.0, 12 * 3600.0)
"""Seconds that a bulk mailing may take before ``postroom check`` warns, and before it reports a critical state."""


@assign_queue(emails, timeout=600)
@assign_queue(bulk_emails, timeout=600, burst=BULK_WAIT_THRESHOLDS, steady=BULK_WAIT_THRESHOLDS)
class MailWorker(Worker[Mail]):
    """Sends one mail after another over one connection. Each queue has its own handler, and so its own connection."""

    def start(self) -> None:
        self._backends = {"": _new_backend("")}

    def stop(self) -> None:
        for backend in self._backends.values():
            backend.close()

    def consume(self, event: Mail) -> None:
        """Sends a mail, and sends the signal ``mail_sent`` or ``mail_refused`` for its recipients.

        A mail that is malformed, or that the server refuses permanently (5xx), is buried. Other errors are
        retried."""
        mail = event if event.stored is None else _load_stored_mail(event.stored)
        _throttle()
        recipients = mail.only or [*mail.to, *mail.cc, *mail.bcc]
        try:
            recipients, refused = self._send(mail)
        except Exception as error:
            if isinstance(error, Bury) or current_event().attempt >= emails.max_attempts:
                _send_signal(mail_refused, mail, recipients, reason=str(error))
            raise
        # The other recipients have received the mail, so each refused one is retried in an event of its own.
        publish([replace(mail, only=[address]) for address in refused])
        if event.stored is not None:
            try:
                StoredMail.objects.filter(pk=event.stored).update(content=b"")
            except DatabaseError:  # not raised, because a retry would send the mail twice
                log.exception("mail %d was sent, but is still stored", event.stored)
        _send_signal(mail_sent, mail, [address for address in recipients if address not in refused])

    def _send(self, mail: Mail) -> tuple[list[str], list[str]]:
        """Sends the mail with its mailer's backend. Returns the addresses of all recipients, and of the refused
        ones."""
        message = _QueuedMessage(mail)
        if mail.mailer not in self._backends:
            self._backends[mail.mailer] = _new_backend(mail.mailer)
        backend = self._backends[mail.mailer]
        if not isinstance(backend, SmtpSession):
            if not isinstance(backend, FileBackend):  # an open one would keep writing to a deleted file
                backend.open()  # opened explicitly, so that it stays open after sending
            backend.send_messages([message])
            return message.recipients(), []
        try:
            sender, recipients, content = render_for_smtp(message)
        except (ValueError, LookupError, MessageError) as error:
            raise Bury(f"the mail is malformed: {error}") from error
        recipients = mail.only or recipients
        return recipients, backend.send(sender, recipients, mail.whole or content)


_rate_lock = threading.Lock()
_next_send_at = 0.0


def _throttle() -> None:
    """Sleeps until EMAIL_QUEUE_RATE allows the next mail. The handlers of both queues share the limit, because it
    applies to the process."""
    global _next_send_at
    rate = getattr(settings, "EMAIL_QUEUE_RATE", None)
    if not rate:
        return
    with _rate_lock:
        send_at = max(_next_send_at, time.monotonic())
        _next_send_at = send_at + 1 / rate
    time.sleep(max(0.0, send_at - time.monotonic()))


def _new_backend(mailer: str) -> Any:
    """Returns a ``SmtpSession`` for a mailer that uses plain SMTP, and Django's backend for any other."""
    backend = create_backend(mailer)
    return SmtpSession(backend) if is_plain_smtp(type(backend)) else backend


def _load_stored_mail(key: int) -> Mail:
    """Returns a large mail from the database. Raises Bury if it was deleted, and Drop if it was already sent."""
    stored = StoredMail.objects.filter(pk=key).first()
    if stored is None:
        raise Bury("it is no longer stored: it is older than EMAIL_QUEUE_KEEP, or its recipient was forgotten")
    if not stored.content:
        raise Drop("it was sent already")
    return msgspec.json.decode(bytes(stored.content), type=Mail)


def _send_signal(signal: Signal, mail: Mail, recipients: Sequence[str], **more: str) -> None:
    """Sends the signal once for each recipient."""
    for recipient in recipients:
        signal.send_robust(None, recipient=address_of(recipient), message_id=mail.message_id, **more)


class _QueuedMessage(EmailMultiAlternatives):
    """The Django message rebuilt from a payload. It has the same Message-ID and date in every attempt."""

    def __init__(self, mail: Mail) -> None:
        super().__init__(
            mail.subject,
            mail.body,
            mail.sender,
            mail.to,
            bcc=mail.bcc,
            cc=mail.cc,
            reply_to=mail.reply_to,
            headers=mail.headers,
            alternatives=[*mail.alternatives],
        )
        for attachment in mail.attachments:
            if attachment.part:
                self.attach(_parse_mime(attachment.part))
            else:
                self.attach(
                    attachment.name, attachment.data if attachment.text is None else attachment.text, attachment.type
                )
        vars(self).update(mail.options | {name: unpack(value) for name, value in mail.typed.items()})
        self.alternatives = [EmailAlternative(*pair) for pair in self.alternatives]
        self._mail = mail

    def message(self, **kwargs: Any) -> Any:
        """Returns the MIME message, with the payload's Date and Message-ID unless the application has set its own.

        Providers' backends do not call this, so they get only the headers that the application has set."""
        if self._mail.whole:
            return _parse_mime(self._mail.whole)
        original_headers = self.extra_headers
        headers = {"Date": self._mail.date, "Message-ID": self._mail.message_id}
        for name in original_headers:
            headers = {other: value for other, value in headers.items() if other.lower() != name.lower()}
            headers[name] = (_UnfoldedHeader if name == _UnfoldedHeader.name else str)(original_headers[name])
        self.extra_headers = headers
        try:
            return super().message(**kwargs)
        finally:
            self.extra_headers = original_headers


class _UnfoldedHeader(str):
    """A List-Unsubscribe value that is written on one line.

    From Django 6 on, Python would fold a long link into encoded words, which mail clients cannot read. It leaves the
    folding to a value that has ``name`` and ``fold``."""

    name = "List-Unsubscribe"

    def fold(self, *, policy: policy.Policy) -> str:
        return f"{self.name}: {self}{policy.linesep}"


def _parse_mime(content: bytes) -> Any:
    """Parses a mail or a MIME part into the message class that the installed version of Django uses."""
    if django.VERSION >= (6,):
        return message_from_bytes(content, _class=ParsedMail, policy=policy.default)
    from django.core.mail.message import MIMEMixin

    kind = type("ParsedMail", (MIMEMixin, MIMEBase), {"__init__": Message.__init__})
    return message_from_bytes(content, _class=kind)
