"""What the headers of a dead letter say about its burial."""

from msgspec import Struct

from . import headers as h
from .message import Headers, Message
from .tenants import tenant_of


class _LetterNames(Struct, frozen=True, kw_only=True):
    """Keeps these fields optional, and out of the positional arguments of the subclasses."""

    name: str = ""
    step: str = ""
    tenant: str = ""


class Letter(_LetterNames, frozen=True):
    """Why and when an event became a dead letter. Times are in seconds since the epoch. Unknown values are 0, None or
    empty, because the broker and other programs can create dead letters too."""

    id: str
    died: float | None
    attempts: int
    crashes: int
    reason: str
    host: str
    published: float
    first_failed: float | None


def letter(message: Message, headers: Headers) -> Letter:
    """Returns the details of a burial, read from the headers of the dead letter."""
    return Letter(
        id=message.id,
        died=h.moment(headers, h.DIED),
        attempts=h.number(headers, h.ATTEMPTS),
        crashes=h.number(headers, h.CRASHES),
        reason=h.text(headers, h.REASON),
        host=h.text(headers, h.HOST),
        published=message.published,
        first_failed=h.moment(headers, h.FIRST_FAILED),
        name=h.name_of(headers),
        step=h.step_of(headers),
        tenant=str(tenant_of(headers)),
    )
