"""The queue of incoming mail, and its payload."""

from dataclasses import dataclass

from postroom import Queue


@dataclass
class UnparsedMail:
    """An unparsed mail, for one of its recipients. ``sender`` is the envelope sender, which is empty for bounces."""

    sender: str
    recipient: str
    content: bytes


MAX_BYTES = 14 * 2**20
"""The maximum size of an event. It fits a mail of ``accept.LARGEST`` bytes as base64 in JSON."""

inbound_mails = Queue("inbound_mail", UnparsedMail, max_bytes=MAX_BYTES)
