"""The handlers that parse incoming mails, and pass each to the function of your application."""

import logging
import re
from dataclasses import dataclass, replace
from email.message import Message
from typing import Any

from django.apps import apps
from django.conf import settings
from django.contrib.auth import get_user_model
from django.core.cache import cache
from django.db import router, transaction
from django.utils import timezone
from django.utils.module_loading import import_string

from postroom import Bury, Drop, Queue, assign_queue, current_event, queue_json_publish
from postroom.django.toolkit import atomic_for, on_primary, postroom_database
from postroom.processors.rows import lock_object
from postroom.processors.users import email_of

from . import addresses
from .bounces import record_bounce
from .mail import ReceivedMail, read_mail, sender_address
from .mime import parse
from .queues import MAX_BYTES, UnparsedMail, inbound_mails

MOST_ANSWERS = 100
"""The maximum number of replies per day from one user about one object. More indicate a loop between two programs
that do not mark their mails as automatic."""

log = logging.getLogger("postroom")


@dataclass
class ParsedMail:
    """A parsed mail, and the object that it is about. ``target`` has a user only if the mail comes from that user."""

    target: addresses.Target
    mail: ReceivedMail


def _object_of(event: ParsedMail) -> str:
    return event.target.order_key


parsed_mails = Queue(
    "inbound_mail_parsed",
    ParsedMail,
    max_bytes=MAX_BYTES + 2**20,  # it contains the text twice
    order_by=_object_of,
)


@assign_queue(inbound_mails, timeout=60)
def parse_mail(event: UnparsedMail) -> None:
    """Parses a mail and publishes it for ``receive``. Bounce reports are recorded instead, and automatic replies are
    dropped.

    This is a separate step, because ``receive`` runs in a transaction, which locks SQLite, and parsing a large mail
    is slow."""
    target = addresses.read(event.recipient)
    if target is None:
        raise Bury(
            f"{event.recipient} is not an address of this application: has SECRET_KEY or INBOUND_MAIL changed?"
        )
    mail = parse(event.content)
    user = _find_user(target)
    if not target.model:  # a bounce_address
        if user is None:
            raise Drop("it is about a mail to a user who is gone")
        log.info("inbound_mail: %s", record_bounce(mail, user))
        return
    if is_automatic(event.sender, mail.headers):
        raise Drop("a program has sent it, such as one that says that somebody is on holiday")
    if user is None or not is_from(user, mail.headers):
        target = replace(target, user=None)
    elif _count_reply(event.recipient) > MOST_ANSWERS:
        raise Bury(f"{MOST_ANSWERS} answers to {event.recipient} have arrived today: does a program write them?")
    # The event keeps its id, so that a mail that is delivered or parsed twice is received once.
    queue_json_publish(parsed_mails, ParsedMail(target, read_mail(mail)), event_id=current_event().id)


def _count_reply(recipient: str) -> int:
    """Increments today's count of mails to this address in Django's cache, and returns it."""
    key = f"inbound_mail:{timezone.now():%Y-%m-%d}:{recipient.partition('@')[0].lower()}"
    number: int = cache.get(key, 0) + 1
    cache.set(key, number, 86400)
    return number


@assign_queue(parsed_mails, timeout=60, max_concurrency=8, once=True, using=postroom_database())
def receive(event: ParsedMail) -> None:
    """Calls the function that INBOUND_MAIL names for the target's model, with the object and the mail. Drops the mail
    if the object no longer exists."""
    target = event.target
    mail = event.mail
    model = apps.get_model(target.model)
    with atomic_for(model):
        # The queue's order does not cover the application's own writes, nor events that were published without a key.
        lock_object(model, target.key)
        row = on_primary(model._default_manager).filter(pk=target.key).first()
        if row is None:
            raise Drop(f"{target.model} {target.key} is gone")
        mail.user = _find_user(target)
        import_string(addresses.receivers()[model._meta.label])(row, mail)
        if transaction.get_rollback(router.db_for_write(model)):  # Otherwise the mail would count as received.
            raise transaction.TransactionManagementError(
                f"the mail about {target.model} {target.key} is rolled back: the function in INBOUND_MAIL caught a "
                "database error, or called set_rollback(True). Put what may fail into an atomic() of its own"
            )


def _find_user(target: addresses.Target) -> Any:
    """Returns the target's user, or None if it has none or the user was deleted."""
    if target.user is None:
        return None
    return on_primary(get_user_model()._default_manager).filter(pk=target.user).first()


def is_automatic(envelope_sender: str, headers: "Message[str, str]") -> bool:
    """Returns whether the mail was sent automatically, such as an out-of-office reply. Treating those as replies
    could start an endless loop of notifications and automatic replies."""
    return (
        envelope_sender in ("", "<>")
        or headers.get("auto-submitted", "no").strip().lower() != "no"
        or headers.get("precedence", "").strip().lower() in ("bulk", "junk", "auto_reply")
        or any(name in headers for name in ("x-autoreply", "x-autorespond", "x-auto-response-suppress-reply"))
    )


def is_from(user: Any, headers: "Message[str, str]") -> bool:
    """Returns whether the user is active, the From header has the user's address, and DMARC does not suggest a
    forgery."""
    address = email_of(user)
    return user.is_active and address != "" and sender_address(headers) == address and not may_be_forged(headers)


def may_be_forged(headers: "Message[str, str]") -> bool:
    """Returns whether an Authentication-Results header says that DMARC failed.

    If ``INBOUND_MAIL_AUTHSERV_ID`` names your mail server, only its headers count, and the mail is also suspect
    unless they report "pass", "bestguesspass" or "none"."""
    trusted_server = getattr(settings, "INBOUND_MAIL_AUTHSERV_ID", None)
    results: set[str] = set()
    for result in headers.get_all("authentication-results", []):
        server = re.split(r"[\s;]", result, maxsplit=1)[0]
        if trusted_server is None or server.lower() == trusted_server.lower():
            # A search, not a parser: the sender controls part of the text, and could use it to hide the result from a
            # parser.
            results.update(re.findall(r"\bdmarc\s*=\s*([a-z]+)", result.lower()))
    return "fail" in results or (trusted_server is not None and results.isdisjoint({"pass", "bestguesspass", "none"}))
