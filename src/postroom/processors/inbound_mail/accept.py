"""Accepts mails from the LMTP server and from the command ``receive_mail``, by publishing them as events."""

import hashlib
import logging

from postroom import queue_json_publish
from postroom.errors import PostroomError

from .addresses import read
from .charsets import sanitize
from .mime import MimePart, TooComplex, parse
from .queues import UnparsedMail, inbound_mails

LARGEST = 10_240_000
"""The maximum size of a mail in bytes, which is also the default of Postfix."""

MAX_HOPS = 50
"""A mail with more Received headers than this is in a forwarding loop."""
TEMPORARY_FAILURE = "451 4.3.0 Try again later"

log = logging.getLogger("postroom")


def recipient_rejection(recipient: str) -> str:
    """Returns the SMTP reply that rejects an unknown recipient, or "" if the recipient is valid."""
    return "" if read(recipient) is not None else "550 5.1.1 There is no such address here"


def accept(sender: str, recipients: list[str], content: bytes) -> list[str]:
    """Publishes an event for each recipient, and returns an SMTP reply for each. A reply is "250 …" only if the event
    is durably stored."""
    if len(content) > LARGEST:
        return [f"552 5.3.4 The mail is larger than {LARGEST} bytes"] * len(recipients)
    try:
        mail = parse(content)
    except TooComplex as error:
        return [f"554 5.6.0 The mail is too complex: {error}"] * len(recipients)
    except Exception:  # a bug in the parser; the mail server keeps the mail until it is fixed
        log.exception(
            "an incoming email cannot be parsed, so the sending server will deliver it again. Please report the "
            "error below as a bug in Postroom"
        )
        return [TEMPORARY_FAILURE] * len(recipients)
    if len(mail.headers.get_all("received", [])) > MAX_HOPS:
        return ["554 5.4.6 Mail loop detected"] * len(recipients)
    sender = sanitize(sender)  # it may contain bytes that are not UTF-8
    return [
        recipient_rejection(recipient) or _publish(UnparsedMail(sender, recipient, content), mail)
        for recipient in recipients
    ]


def _publish(event: UnparsedMail, mail: MimePart) -> str:
    """Publishes the event under an id derived from the mail and the recipient, and returns the SMTP reply."""
    # A redelivered mail differs only in its headers, so it gets the same id and is received once. The body is hashed
    # too, because some programs give all their mails the same Message-ID.
    message_id = mail.headers.get("message-id", "").strip("<> ")
    identity = hashlib.sha256(mail.body if message_id else event.content)
    identity.update(f"{message_id} {event.recipient.lower()}".encode())
    event_id = identity.hexdigest()
    try:
        queue_json_publish(inbound_mails, event, event_id=event_id, outbox=False)
    except PostroomError as error:
        log.warning(
            "an incoming email is not accepted yet, because it cannot be enqueued. The sending server will deliver "
            "it again. Reason: %s",
            error,
        )
        return TEMPORARY_FAILURE
    return f"250 2.0.0 Accepted as {event_id[:16]}"
