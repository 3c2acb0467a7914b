"""The backend that publishes mails instead of sending them."""

import inspect
import logging
import re
import sys
from collections.abc import Sequence
from contextlib import suppress
from email.message import Message
from email.utils import formatdate
from functools import cache
from traceback import walk_stack
from typing import Any

import msgspec
from django.conf import settings
from django.core.mail import DNS_NAME, EmailMessage, EmailMultiAlternatives, make_msgid
from django.core.mail.backends.base import BaseEmailBackend
from django.db import DatabaseError, transaction

from postroom import queue_json_publish_many
from postroom.errors import PostroomError

from .attributes import attributes, pack, plain
from .queues import Attachment, Mail, bulk_emails, emails
from .sending import backend_class, speaks_smtp
from .smtp import address_of, as_sent

LARGEST = emails.max_bytes - 1000
"""Bytes of JSON. Larger mails are stored in the database."""

BULK = 10
"""If more mails are sent together, they go to a queue of their own."""

_LINE_BREAK = re.compile(r"[\n\r\v\f\x1c-\x1e]")  # Python's headers begin a new line after each of these
_SUBTYPES = ("content_subtype", "mixed_subtype", "alternative_subtype", "encoding")
_PREPARING = ("attach", "attach_alternative", "attach_file", "body_contains", "get_connection", "send")


class EmailBackend(BaseEmailBackend):
    """Returns as soon as the events are published. Inside a transaction they are part of it, except with
    ``fail_silently`` and from a handler of the log: reports of errors must arrive even if it is rolled back.

    ``mailer``: the name in Django's ``MAILERS`` of the one that the worker sends with."""

    def __init__(self, fail_silently: bool = False, mailer: str = "", **kwargs: Any) -> None:
        super().__init__(**kwargs)
        self.fail_silently = fail_silently
        self._mailer = mailer

    def send_messages(self, email_messages: Sequence[EmailMessage]) -> int:
        """Returns the number of mails. Raises PostroomError if they cannot be published, unless ``fail_silently``.
        Raises Django's error if a header has several lines."""
        mails = [_mail(message, self._mailer) for message in email_messages if message.recipients()]
        silently = self.fail_silently or _is_logging()
        try:
            publish(mails, outbox=not silently)
        except (PostroomError, DatabaseError):
            if not silently:
                raise
            return 0
        return len(mails)


def _is_logging() -> bool:
    """Whether a handler of the log sends this, such as Django's for ``ADMINS``. With ``MAILERS`` it cannot say
    ``fail_silently``."""
    return any(frame.f_code is logging.Handler.handle.__code__ for frame, _ in walk_stack(sys._getframe()))


def publish(mails: list[Mail], outbox: bool = True) -> None:
    """Publishes them in one go. Large ones are stored in the database, so they are always part of the transaction."""
    queue = bulk_emails if len(mails) > BULK else emails
    sizes = [len(msgspec.json.encode(mail)) for mail in mails]
    if all(size <= LARGEST for size in sizes):
        queue_json_publish_many(queue, mails, outbox=outbox)
        return
    from .models import StoredMail  # not at the top, because Django imports this package before it allows models

    with transaction.atomic():
        for number, mail in enumerate(mails):
            if sizes[number] > LARGEST:
                to = [*mail.to, *mail.cc, *mail.bcc]
                recipient = address_of(to[0]) if len(to) == 1 else ""
                stored = StoredMail.objects.create(content=msgspec.json.encode(mail), recipient=recipient)
                mails[number] = Mail(mail.message_id, subject=mail.subject[:200], to=to[:10], stored=stored.pk)
        queue_json_publish_many(queue, mails)


def _mail(message: EmailMessage, mailer: str) -> Mail:
    headers = {name: _text(value) for name, value in message.extra_headers.items()}
    addresses = (message.to, message.cc, message.bcc, message.reply_to)
    to, cc, bcc, reply_to = ([_text(address) for address in each if address] for each in addresses)
    mail = Mail(
        next((value for name, value in headers.items() if name.lower() == "message-id"), "")
        or make_msgid(domain=str(DNS_NAME)),
        formatdate(localtime=settings.EMAIL_USE_LOCALTIME),
        _text(message.subject),
        _text(message.body),
        _text(message.from_email),
        to,
        cc,
        bcc,
        reply_to,
        headers,
        [(_text(content), kind) for content, kind in getattr(message, "alternatives", ())],
        [_attachment(each) for each in message.attachments],
        mailer=mailer,
    )
    if _LINE_BREAK.search("".join((mail.subject, mail.sender, *to, *cc, *reply_to, *headers.values()))):
        as_sent(message)  # raises Django's error
    kind: Any = type(message)
    if _is_built_by(kind) or not isinstance(message.encoding, str | None):
        _, mail.only, mail.whole = as_sent(message)
    packed = _options(message, mailer)
    mail.options = {name: plain(value) for name, value in packed.items()}
    mail.typed = {name: value for name, value in packed.items() if value != mail.options[name]}
    if any(isinstance(content, bytes) for content, _ in getattr(message, "alternatives", ())):
        mail.typed["alternatives"] = pack([tuple(each) for each in message.alternatives])  # type: ignore[attr-defined]
    return mail


@cache
def _is_built_by(kind: type) -> bool:
    """Whether this class writes the mail in its own way, by replacing one of Django's methods for it."""
    return any(
        name in dir(EmailMultiAlternatives) and name not in _PREPARING and inspect.isroutine(value)
        for base in kind.__mro__
        if not issubclass(EmailMultiAlternatives, base)
        for name, value in vars(base).items()
        if not name.startswith("__")
    )


def _text(value: object) -> str:
    """Text, also from a lazy translation. It is no subclass of ``str``, as Django's templates return it."""
    return "" if value is None else str.__str__(value if isinstance(value, str) else str(value))


def _attachment(attached: Any) -> Attachment:
    if isinstance(attached, Message):  # with headers of its own, such as Content-ID
        return Attachment(part=attached.as_bytes())
    name, content, kind = attached
    if isinstance(content, EmailMessage):
        content = content.message()
    if isinstance(content, Message):
        content = content.as_bytes()
    if isinstance(content, str):
        return Attachment(name, kind, text=_text(content))
    return Attachment(name, kind, data=bytes(content or b""))


def _options(message: EmailMessage, mailer: str) -> dict[str, Any]:
    """The message's further attributes, packed. Backends of mail providers also read some that Django does not know,
    and some of its own without a value, which then come from a template."""
    options = {name: getattr(message, name, None) for name in _SUBTYPES}
    options = {
        name: value
        for name, value in options.items()
        if isinstance(value, str) and value != getattr(EmailMultiAlternatives, name, None)
    }
    with suppress(KeyError, ImportError):  # the mail waits until the settings are corrected
        if speaks_smtp(backend_class(mailer)):
            return options
    options |= {name: None for name in ("subject", "body", "from_email") if getattr(message, name) is None}
    if not all(isinstance(value, str) for value in message.extra_headers.values()):
        options["extra_headers"] = pack(dict(message.extra_headers))
    return options | attributes(message)
