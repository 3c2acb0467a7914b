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
from postroom.processors.hourly import hourly

from .attributes import unpack
from .backend import publish
from .keep import delete_old
from .models import StoredMail
from .queues import Mail, bulk_emails, emails
from .sending import create_backend, speaks_smtp
from .signals import mail_refused, mail_sent
from .smtp import Session, address_of, as_sent

log = logging.getLogger(__name__)

LONG_MAILING = (6 * 3600.0, 12 * 3600.0)
"""Seconds that a newsletter may take before ``postroom check`` warns, and before it is critical."""


@assign_queue(emails, timeout=600)
@assign_queue(bulk_emails, timeout=600, burst=LONG_MAILING, steady=LONG_MAILING)
class MailWorker(Worker[Mail]):
    """Sends one mail after another over one connection. Each queue has its own worker, and so its own connection."""

    def start(self) -> None:
        self._backends = {"": _new_backend("")}
        self._delete_old = hourly(delete_old)

    def stop(self) -> None:
        for backend in self._backends.values():
            backend.close()

    def consume(self, event: Mail) -> None:
        """Buries a mail that is malformed, or that the server refuses for good (5xx). After all other errors it is
        tried again."""
        self._delete_old()
        mail = event if event.stored is None else _stored(event.stored)
        _wait_for_turn()
        recipients = mail.only or [*mail.to, *mail.cc, *mail.bcc]
        try:
            recipients, refused = self._send(mail)
        except Exception as error:
            if isinstance(error, Bury) or current_event().attempt >= emails.max_attempts:
                _send_signal(mail_refused, mail, recipients, reason=str(error))
            raise
        # The other recipients have got the mail. So each of these gets an event of its own.
        publish([replace(mail, only=[address]) for address in refused])
        if event.stored is not None:
            try:
                StoredMail.objects.filter(pk=event.stored).update(content=b"")
            except DatabaseError:  # after a retry, the mail would arrive twice
                log.exception("mail %d was sent, but is still stored", event.stored)
        _send_signal(mail_sent, mail, [address for address in recipients if address not in refused])

    def _send(self, mail: Mail) -> tuple[list[str], list[str]]:
        """Returns the addresses of all recipients, and of those who were refused."""
        message = _Message(mail)
        if mail.mailer not in self._backends:
            self._backends[mail.mailer] = _new_backend(mail.mailer)
        backend = self._backends[mail.mailer]
        if not isinstance(backend, Session):
            if not isinstance(backend, FileBackend):  # it would go on writing after its file was deleted
                backend.open()  # so that it stays open
            backend.send_messages([message])
            return message.recipients(), []
        try:
            sender, recipients, content = as_sent(message)
        except (ValueError, LookupError, MessageError) as error:
            raise Bury(f"the mail is malformed: {error}") from error
        recipients = mail.only or recipients
        return recipients, backend.send(sender, recipients, mail.whole or content)


_taking_turns = threading.Lock()
_next_turn = 0.0


def _wait_for_turn() -> None:
    """Keeps to EMAIL_QUEUE_RATE. The workers of both queues take turns, because the limit is for the process."""
    global _next_turn
    rate = getattr(settings, "EMAIL_QUEUE_RATE", None)
    if not rate:
        return
    with _taking_turns:
        turn = max(_next_turn, time.monotonic())
        _next_turn = turn + 1 / rate
    time.sleep(max(0.0, turn - time.monotonic()))


def _new_backend(mailer: str) -> Any:
    backend = create_backend(mailer)
    return Session(backend) if speaks_smtp(type(backend)) else backend


def _stored(key: int) -> Mail:
    stored = StoredMail.objects.filter(pk=key).first()
    if stored is None:
        raise Bury("it is no longer stored: it is older than EMAIL_QUEUE_KEEP, or its recipient was forgotten")
    if not stored.content:
        raise Drop("it was sent already")
    return msgspec.json.decode(bytes(stored.content), type=Mail)


def _send_signal(signal: Signal, mail: Mail, recipients: Sequence[str], **more: str) -> None:
    for recipient in recipients:
        signal.send_robust(None, recipient=address_of(recipient), message_id=mail.message_id, **more)


class _Message(EmailMultiAlternatives):
    """The message as the application had it, but always with the same Message-ID and date."""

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
        for each in mail.attachments:
            if each.part:
                self.attach(_parsed(each.part))
            else:
                self.attach(each.name, each.data if each.text is None else each.text, each.type)
        vars(self).update(mail.options | {name: unpack(value) for name, value in mail.typed.items()})
        self.alternatives = [EmailAlternative(*each) for each in self.alternatives]
        self._mail = mail

    def message(self, **kwargs: Any) -> Any:
        """Providers' backends do not call this. They get only the headers that the application has set."""
        if self._mail.whole:
            return _parsed(self._mail.whole)
        given = self.extra_headers
        headers = {"Date": self._mail.date, "Message-ID": self._mail.message_id}
        for name in given:
            headers = {other: value for other, value in headers.items() if other.lower() != name.lower()}
            headers[name] = (_OneLine if name == _OneLine.name else str)(given[name])
        self.extra_headers = headers
        try:
            return super().message(**kwargs)
        finally:
            self.extra_headers = given


class _OneLine(str):
    """The value of List-Unsubscribe. From Django 6 on, Python would split a long link and encode its parts, which
    mail programs cannot read. It leaves this to an object that has ``name`` and ``fold``."""

    name = "List-Unsubscribe"

    def fold(self, *, policy: policy.Policy) -> str:
        return f"{self.name}: {self}{policy.linesep}"


def _parsed(content: bytes) -> Any:
    """A whole mail, or a part of one, in the type that this version of Django makes and accepts."""
    if django.VERSION >= (6,):
        return message_from_bytes(content, _class=ParsedMail, policy=policy.default)
    from django.core.mail.message import MIMEMixin

    kind = type("ParsedMail", (MIMEMixin, MIMEBase), {"__init__": Message.__init__})
    return message_from_bytes(content, _class=kind)
