"""The backend that publishes mails instead of sending them."""

import inspect
import logging
import re
import sys
import uuid
from collections.abc import Iterator, Sequence
from contextlib import nullcontext, suppress
from email.message import Message
from email.utils import formatdate
from functools import cache
from traceback import walk_stack
from typing import Any

import msgspec
from django.conf import settings
from django.core.mail import DNS_NAME, EmailMessage, EmailMultiAlternatives, make_msgid
from django.core.mail.backends.base import BaseEmailBackend
from django.db import DatabaseError, connection, connections, transaction
from django.utils.module_loading import import_string

from postroom import current_events, queue_json_publish, queue_json_publish_many
from postroom.django import toolkit
from postroom.errors import PostroomError
from postroom.processors.mailings import is_mailing

from .attributes import extra_attributes, pack
from .queues import Mail, OutgoingAttachment, bulk_emails, emails
from .sending import SMTP, backend_class, create_backend, has_mailers, is_plain_smtp, mailer_alias
from .smtp import address_of, render_for_smtp

MAX_INLINE_BYTES = emails.max_bytes - 1000  # with a safety margin
"""The largest mail, as JSON, that is sent in its event. Larger mails are stored in the database."""

BULK_THRESHOLD = 10
"""If more mails than this are sent together, they go to the bulk queue."""

_REPORT_ID_PREFIX = "report-"  # A log record has only the id of the event that it is about.
_LINE_BREAK = re.compile(r"[\n\r\v\f\x1c-\x1e]")  # Python's headers begin a new line after each of these
_MIME_ATTRIBUTES = ("content_subtype", "mixed_subtype", "alternative_subtype", "encoding")
_NON_ACCOUNT_OPTIONS = ("alias", "timeout")
_NON_RENDERING_METHODS = ("attach", "attach_alternative", "attach_file", "body_contains", "send")


class EmailBackend(BaseEmailBackend):
    """An email backend that publishes each mail as an event, which a worker sends.

    Inside a transaction, the events are part of it. Error reports must arrive even after a rollback, so they are the
    exception: mails from a logging handler, and those with ``fail_silently`` that go to ``ADMINS`` or are sent while
    an exception is handled. A logging handler's mail about one of its own reports is discarded, because it would fail
    in the same way, without end.

    ``mailer`` is the alias in Django's ``MAILERS`` that the worker sends with.

    Further options, such as ``host``, ``password`` or a provider's key, choose another account. The workers' backend
    then sends the mails at once, in this process, because a queue must not store credentials."""

    def __init__(self, fail_silently: bool = False, mailer: str = "", **kwargs: Any) -> None:
        super().__init__(**kwargs)
        self.fail_silently = fail_silently
        self._mailer = mailer
        self._direct_backend: Any = None
        options = {name: value for name, value in kwargs.items() if value is not None}
        if any(name not in _NON_ACCOUNT_OPTIONS and not name.startswith("_") for name in options):
            if fail_silently:  # With MAILERS, a backend may refuse this option.
                options["fail_silently"] = True
            self._direct_backend = create_backend(mailer, **options)

    def open(self) -> bool | None:
        return None if self._direct_backend is None else self._direct_backend.open()

    def close(self) -> None:
        if self._direct_backend is not None:
            self._direct_backend.close()

    def send_messages(self, email_messages: Sequence[EmailMessage]) -> int:
        """Publishes the messages that have recipients, and returns their number. Raises PostroomError if they cannot
        be published, unless ``fail_silently`` is set. Raises Django's error if a header contains a line break."""
        if self._direct_backend is not None:
            return self._direct_backend.send_messages(email_messages) or 0
        record = _record_being_logged()
        is_report = record is not None
        if record is not None and _is_about_a_report(record):
            return 0
        mails = [_to_payload(message, self._mailer) for message in email_messages if message.recipients()]
        is_single = not is_mailing("email", len(mails), is_report=is_report)
        for mail in mails:
            mail.is_single = is_single
            mail.is_report = is_report
        if not self.fail_silently and not is_report:
            publish(mails)
            return len(mails)
        if not is_report and not _may_report_error(mails) and _in_transaction():
            # The savepoint keeps the caller's transaction usable. If that cannot take the mails, they go at once.
            savepoint = transaction.atomic() if connection.in_atomic_block else nullcontext()
            with suppress(PostroomError, DatabaseError), savepoint:
                publish(mails.copy())  # It replaces a large mail by a reference to its row.
                return len(mails)
        try:
            publish(mails, outbox=False)
        except PostroomError, DatabaseError:
            return 0
        return len(mails)


def _in_transaction() -> bool:
    return any(database.in_atomic_block for database in connections.all(initialized_only=True))


def _may_report_error(mails: list[Mail]) -> bool:
    admins = {address_of(admin if isinstance(admin, str) else admin[1]) for admin in settings.ADMINS}
    recipients = {address_of(address) for mail in mails for address in (*mail.to, *mail.cc, *mail.bcc)}
    return sys.exception() is not None or recipients <= admins


def target_mailers() -> Iterator[str]:
    """Yields the ``mailer`` option of each configured Postroom backend, or "" where it has none."""
    for mailer in settings.MAILERS.values() if has_mailers() else [{"BACKEND": settings.EMAIL_BACKEND}]:
        with suppress(ImportError):  # Django reports it with the first mail
            if issubclass(import_string(mailer.get("BACKEND", SMTP)), EmailBackend):
                yield mailer.get("OPTIONS", {}).get("mailer", "")


def has_several_mailers() -> bool:
    """Returns whether the queues may hold mails for more than one mailer."""
    return has_mailers() and len(set(map(mailer_alias, target_mailers()))) > 1


def _record_being_logged() -> logging.LogRecord | None:
    """Returns the record if the caller is a logging handler, such as Django's for ``ADMINS``. With ``MAILERS``, such
    a handler cannot pass ``fail_silently``."""
    for frame, _ in walk_stack(sys._getframe()):
        if frame.f_code.co_name == "handle" and isinstance(frame.f_locals.get("self"), logging.Handler):
            record: logging.LogRecord | None = frame.f_locals.get("record")
            return record
    return None


def _is_about_a_report(record: logging.LogRecord) -> bool:
    """Returns whether the record names the event of a report, or is logged while a worker sends a report."""
    subjects = [(event.queue, event.id) for event in current_events()]
    subjects.append((getattr(record, "queue", ""), getattr(record, "event", "")))
    return any(
        queue in (emails.name, bulk_emails.name) and str(event_id).startswith(_REPORT_ID_PREFIX)
        for queue, event_id in subjects
    )


def publish(mails: list[Mail], outbox: bool = True) -> None:
    """Publishes mails that share their mailer, ``is_single`` and ``is_report``. If one is too large for an event, it
    is stored in the database, and all are then part of the transaction regardless of ``outbox``."""
    if not mails:
        return
    queue = bulk_emails if len(mails) > BULK_THRESHOLD else emails
    # The list of problems follows the outages of each name separately.
    name = mailer_alias(mails[0].mailer) if has_several_mailers() else None
    urgent, is_report = mails[0].is_single, mails[0].is_report

    def publish_all(outbox: bool) -> None:
        if not is_report:
            queue_json_publish_many(queue, mails, urgent=urgent, name=name, outbox=outbox)
            return
        for mail in mails:
            event_id = _REPORT_ID_PREFIX + uuid.uuid4().hex
            queue_json_publish(queue, mail, urgent=urgent, name=name, outbox=outbox, event_id=event_id)

    sizes = [len(msgspec.json.encode(mail)) for mail in mails]
    if all(size <= MAX_INLINE_BYTES for size in sizes):
        publish_all(outbox)
        return
    from .models import StoredMail  # imported late: Django imports this package before models can be loaded

    with toolkit.atomic_for(StoredMail):
        for number, mail in enumerate(mails):
            if sizes[number] > MAX_INLINE_BYTES:
                to = [*mail.to, *mail.cc, *mail.bcc]
                recipient = address_of(to[0]) if len(to) == 1 else ""
                stored = StoredMail.objects.create(content=msgspec.json.encode(mail), recipient=recipient)
                # The event keeps just enough for a person to recognize it as a dead letter.
                mails[number] = Mail(
                    mail.message_id, subject=mail.subject[:200], to=(mail.only or to)[:10], stored=stored.pk
                )
        publish_all(outbox=True)


def _to_payload(message: EmailMessage, mailer: str) -> Mail:
    """Converts a Django message to the payload of its event, and assigns its Message-ID and date."""
    headers = {name: _to_str(value) for name, value in message.extra_headers.items()}
    addresses = (message.to, message.cc, message.bcc, message.reply_to)
    to, cc, bcc, reply_to = ([_to_str(address) for address in field if address] for field in addresses)
    given_id = next((value for name, value in headers.items() if name.lower() == "message-id"), "")
    mail = Mail(
        message_id=given_id or make_msgid(domain=str(DNS_NAME)),
        date=formatdate(localtime=settings.EMAIL_USE_LOCALTIME),
        subject=_to_str(message.subject),
        body=_to_str(message.body),
        sender=_to_str(message.from_email),
        to=to,
        cc=cc,
        bcc=bcc,
        reply_to=reply_to,
        headers=headers,
        alternatives=[(_to_str(content), kind) for content, kind in getattr(message, "alternatives", ())],
        attachments=[_to_attachment(attached) for attached in message.attachments],
        mailer=mailer,
    )
    if _LINE_BREAK.search("".join((mail.subject, mail.sender, *to, *cc, *reply_to, *headers.values()))):
        render_for_smtp(message)  # raises Django's error
    kind: Any = type(message)
    if _has_custom_rendering(kind) or not isinstance(message.encoding, str | None):
        _, mail.only, mail.whole = render_for_smtp(message)
    mail.typed = _packed_options(message, mailer)
    if any(isinstance(content, bytes) for content, _ in getattr(message, "alternatives", ())):
        mail.typed["alternatives"] = pack([tuple(pair) for pair in message.alternatives])  # type: ignore[attr-defined]
    return mail


@cache
def _has_custom_rendering(kind: type) -> bool:
    """Returns whether a message class overrides one of Django's methods that build the MIME message."""
    return any(
        name in dir(EmailMultiAlternatives) and name not in _NON_RENDERING_METHODS and inspect.isroutine(value)
        for base in kind.__mro__
        if not issubclass(EmailMultiAlternatives, base)
        for name, value in vars(base).items()
        if not name.startswith("__")
    )


def _to_str(value: object) -> str:
    """Converts a value, such as a lazy translation or a SafeString, to exactly ``str``. None becomes ""."""
    return "" if value is None else str.__str__(value if isinstance(value, str) else str(value))


def _to_attachment(attached: Any) -> OutgoingAttachment:
    if isinstance(attached, Message):  # with headers of its own, such as Content-ID
        return OutgoingAttachment(part=attached.as_bytes())
    name, content, kind = attached
    if isinstance(content, EmailMessage):
        content = content.message()
    if isinstance(content, Message):
        content = content.as_bytes()
    if isinstance(content, str):
        return OutgoingAttachment(name, kind, text=_to_str(content))
    return OutgoingAttachment(name, kind, data=bytes(content or b""))


def _packed_options(message: EmailMessage, mailer: str) -> dict[str, Any]:
    """Returns the message's attributes that have no field in ``Mail``, encoded by ``pack``.

    For SMTP, these are only the MIME subtypes and the encoding. Providers' backends also get the attributes that
    Django does not define, headers that are not text, and which of subject, body and sender are None, because they
    fill those from a template."""
    options = {name: getattr(message, name, None) for name in _MIME_ATTRIBUTES}
    options = {
        name: value
        for name, value in options.items()
        if isinstance(value, str) and value != getattr(EmailMultiAlternatives, name, None)
    }
    with suppress(KeyError, ImportError):  # the mail waits until the settings are corrected
        if is_plain_smtp(backend_class(mailer)):
            return options
    options |= {name: None for name in ("subject", "body", "from_email") if getattr(message, name) is None}
    if not all(isinstance(value, str) for value in message.extra_headers.values()):
        options["extra_headers"] = pack(dict(message.extra_headers))
    return options | extra_attributes(message)
