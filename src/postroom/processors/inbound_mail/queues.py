"""The queue of incoming mail, and its payload."""

from dataclasses import dataclass

from postroom import Queue

from . import addresses


@dataclass
class UnparsedMail:
    """An unparsed mail, for one of its recipients. ``sender`` is the envelope sender, which is empty for bounces."""

    sender: str
    recipient: str
    content: bytes


MAX_BYTES = 14 * 2**20
"""The maximum size of an event. It fits a mail of ``accept.LARGEST`` bytes as base64 in JSON."""


def _object_of(event: UnparsedMail) -> str:
    """Returns the key of the object that the mail is about. Mails to invalid addresses share one key."""
    target = addresses.read(event.recipient)
    if target is None:
        return "unknown"
    return target.order_key


inbound_mails = Queue("inbound_mail", UnparsedMail, max_bytes=MAX_BYTES, order_by=_object_of)
