"""The handlers that parse incoming mails, and pass each to the function of your application."""

import logging
import re
from collections import defaultdict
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

_DMARC_PASSED = ("dmarc=pass", "dmarc=bestguesspass")
_SPF_FAILED = ("spf=fail", "spf=softfail")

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
    dropped. A mail that may be automatic becomes a dead letter.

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
    if _keyword(mail.headers, "precedence") in ("bulk", "junk"):  # Mailing lists also mark what people write so.
        raise Bury("its header Precedence says that a program may have sent it. Read it to see whether a person has")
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
    if target.user is None:
        return None
    return on_primary(get_user_model()._default_manager).filter(pk=target.user).first()


def is_automatic(envelope_sender: str, headers: Message[str, str]) -> bool:
    """Returns whether the mail was sent automatically, such as an out-of-office reply. Treating those as replies
    could start an endless loop of notifications and automatic replies."""
    return (
        envelope_sender in ("", "<>")
        or _keyword(headers, "auto-submitted") not in ("", "no", "auto-forwarded")
        or _keyword(headers, "precedence") == "auto_reply"
        or any(name in headers for name in ("x-autoreply", "x-autorespond", "x-auto-response-suppress-reply"))
    )


def _keyword(headers: Message[str, str], name: str) -> str:
    """Returns a header's value in lower case, without its comments and parameters (RFC 3834)."""
    return re.sub(r"\(.*\)", "", headers.get(name, "")).partition(";")[0].strip().lower()


def is_from(user: Any, headers: Message[str, str]) -> bool:
    """Returns whether the user is active, the From header has the user's address, and no check suggests a
    forgery."""
    address = email_of(user)
    return user.is_active and address != "" and sender_address(headers) == address and not may_be_forged(headers)


def may_be_forged(headers: Message[str, str]) -> bool:
    """Returns whether a server's Authentication-Results say that DMARC failed, or that SPF failed and DMARC did not
    pass. A forwarded mail fails SPF, but its signature lets it pass DMARC.

    If ``INBOUND_MAIL_AUTHSERV_ID`` names your mail server, only its headers count, and the mail is also suspect
    unless they report "pass", "bestguesspass" or "none" for DMARC."""
    by_server: dict[str, set[str]] = defaultdict(set)
    for header in map(str.lower, headers.get_all("authentication-results", [])):
        server = re.split(r"[\s;]", header, maxsplit=1)[0]
        # A search, not a parser: the sender controls part of the text, and could use it to hide the result from a
        # parser.
        by_server[server].update(map("=".join, re.findall(r"\b(dmarc|spf)\s*=\s*([a-z]+)", header)))
    trusted_server = getattr(settings, "INBOUND_MAIL_AUTHSERV_ID", None)
    if trusted_server is None:
        return any(map(_has_failed, by_server.values()))
    results = by_server[trusted_server.lower()]
    return _has_failed(results) or results.isdisjoint({*_DMARC_PASSED, "dmarc=none"})


def _has_failed(results: set[str]) -> bool:
    if "dmarc=fail" in results:
        return True
    return results.isdisjoint(_DMARC_PASSED) and not results.isdisjoint(_SPF_FAILED)
