"""Notification mails with one-click unsubscribe (RFC 8058)."""

from collections import defaultdict
from collections.abc import Iterable
from copy import copy
from typing import Any

from django.conf import settings
from django.core import mail, signing
from django.core.exceptions import ImproperlyConfigured
from django.core.mail import EmailMessage

from postroom.django.toolkit import is_per_tenant, on_primary, selected_schema

from .models import Unsubscribed
from .smtp import address_of

_SALT = "postroom.processors.email"


def send_notifications(messages: Iterable[EmailMessage], kind: str) -> int:
    """Sends the messages with headers for unsubscribing from this ``kind`` (such as "mentions") with one click, and
    returns how many were sent. Recipients who have unsubscribed are skipped. A message with a ``connection`` is sent
    with that. The messages are not changed. Raises ValueError unless each has exactly one recipient."""
    by_address: list[tuple[str, EmailMessage]] = []
    for message in messages:
        if len(message.recipients()) != 1:
            raise ValueError(f"a notification has one recipient, and {message.subject!r} has {message.recipients()}")
        by_address.append((address_of(message.recipients()[0]), copy(message)))
    addresses = [address for address, _ in by_address]
    unsubscribed = on_primary(Unsubscribed.objects).filter(address__in=addresses, kind=kind)
    unwanted = set(unsubscribed.values_list("address", flat=True))
    default_connection = mail.mailers.default
    by_connection: dict[Any, list[EmailMessage]] = defaultdict(list)
    for address, message in by_address:
        if address not in unwanted:
            message.extra_headers = {  # The copy shares its dictionary with the caller's message.
                **message.extra_headers,
                "List-Unsubscribe": f"<{unsubscribe_link(address, kind)}>",
                "List-Unsubscribe-Post": "List-Unsubscribe=One-Click",
            }
            by_connection[_connection_of(message) or default_connection].append(message)
    return sum(connection.send_messages(wanted) or 0 for connection, wanted in by_connection.items())


def _connection_of(message: EmailMessage) -> Any:
    """Returns the message's own connection, or None. Reading ``connection`` causes a warning."""
    return vars(message).get("_connection")


def unsubscribe_link(address: str, kind: str) -> str:
    """Returns the signed URL at which the address can unsubscribe from this kind. Put it into the mail's text too."""
    page = getattr(settings, "EMAIL_UNSUBSCRIBE_URL", None)
    if page is None:
        raise ImproperlyConfigured(
            'set EMAIL_UNSUBSCRIBE_URL to the address of the page, such as "https://example.com/unsubscribe/"'
        )
    content = [address_of(address), kind]
    if (schema := selected_schema()) and is_per_tenant(Unsubscribed._meta.app_label):
        content.append(schema)  # All tenants share the page.
    return f"{page}?token={signing.dumps(content, salt=_SALT)}"


def read_token(token: str) -> tuple[str, str]:
    """Returns the address and the kind in the token of an unsubscribe link. Raises ``signing.BadSignature`` if the
    token was altered."""
    address, kind, *_ = signing.loads(token, salt=_SALT)
    return address, kind


def schema_of_token(token: str) -> str | None:
    """Returns the tenant's schema in which a token's unsubscription is stored, or None if it names none."""
    _, _, *schemas = signing.loads(token, salt=_SALT)
    return schemas[0] if schemas else None


def unsubscribe(address: str, kind: str) -> None:
    """Unsubscribes the address from notifications of this kind."""
    Unsubscribed.objects.get_or_create(address=address_of(address), kind=kind)


def subscribe(address: str, kind: str) -> None:
    """Subscribes the address to notifications of this kind again."""
    Unsubscribed.objects.filter(address=address_of(address), kind=kind).delete()


def is_subscribed(address: str, kind: str) -> bool:
    """Returns whether the address gets notifications of this kind, which it does until it is unsubscribed."""
    return not on_primary(Unsubscribed.objects).filter(address=address_of(address), kind=kind).exists()
