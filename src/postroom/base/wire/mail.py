"""What a search may show of an outgoing mail without its subject and body: its recipients and the server's reply."""

import re
from collections.abc import Iterable
from contextlib import suppress
from typing import Final
lazy from email.utils import parseaddr

import msgspec
from msgspec import Struct

MAIL_QUEUES: Final = ("email", "email_bulk")
RECIPIENT: Final = "recipient"
"""The field by which the history finds a mail's attempts."""

# The email app begins each reply with the status of SMTP, of HTTP or of Anymail.
_STATUS: Final = re.compile(r"(HTTP )?[2-5]\d\d\b( [245]\.\d{1,3}\.\d{1,3}\b)?|(rejected|invalid|failed)(?=:|\Z)")
_ERROR_WITH_REPLY: Final = re.compile(rf"([\w. ]+: ){{0,2}}?(?P<reply>({_STATUS.pattern}).*)")


class Envelope(Struct):
    """The addresses in a mail's payload. ``only``, if not empty, restricts delivery to some of them."""

    to: list[str] = []
    cc: list[str] = []
    bcc: list[str] = []
    only: list[str] = []

    @property
    def addressees(self) -> list[str]:
        return list(map(address_of, [*self.to, *self.cc, *self.bcc]))

    @property
    def recipients(self) -> list[str]:
        return as_addressed(self.only, self.addressees) or self.addressees


def read_envelope(body: bytes) -> Envelope:
    """Returns the envelope of a payload, which is empty if that is not a mail."""
    try:
        return msgspec.json.decode(body, type=Envelope)
    except msgspec.DecodeError, ValueError, RecursionError:
        return Envelope()


def address_of(mailbox: str) -> str:
    """Returns the address in a mailbox such as ``Ada <Ada@example.com>``, in lower case."""
    return parseaddr(mailbox)[1].lower()


def as_addressed(recipients: Iterable[str], addressees: Iterable[str]) -> list[str]:
    """Returns the addresses of an SMTP envelope as the mail's ``addressees`` spell them, and as people search for
    them. SMTP has ``xn--mller-kva.example`` for ``müller.example``."""
    spellings = {}
    for address in map(address_of, addressees):
        local_part, _, domain = address.rpartition("@")
        if not domain.isascii():
            with suppress(UnicodeError):
                spellings[f"{local_part}@{domain.encode('idna').decode()}"] = address
    return [spellings.get(address, address) for address in map(address_of, recipients)]


def status_of(reply: str) -> str:
    """Returns the status with which a reply begins, such as ``550 5.1.1``. Unlike the rest, it names nobody."""
    match = _STATUS.match(reply)
    return "" if match is None else match[0]


def reply_in(error: str) -> str:
    """Returns the reply with which the email app has explained a failure. Any other error may quote the mail, so the
    result is then empty."""
    match = _ERROR_WITH_REPLY.match(error)
    return "" if match is None else match["reply"]
