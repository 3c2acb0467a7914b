"""``Message``, an event as a broker stores it. The body is the payload as JSON and nothing else.

Every broker accepts messages within the limits defined here. So an event in an outbox can still be published after
the application has changed its broker.
"""

import math
import os
import time
from collections.abc import Mapping
from itertools import product
from typing import Final
lazy import hashlib

from msgspec import Struct

from postroom.errors import PostroomError

Header = str | int | float | bool
Headers = dict[str, Header]


MAX_BODY_BYTES: Final = 16 * 2**20
"""RabbitMQ 4 closes the channel if a body is larger."""

MAX_HEADERS_BYTES: Final = 32_768
"""The limit for all headers of an event together, counting 10 bytes of overhead for each."""

_HEADER_OVERHEAD_BYTES: Final = 10
MAX_ID_LENGTH: Final = 128
_MAX_ID_BYTES: Final = 255

MAX_HEADER_NAME_BYTES: Final = 128
MAX_HEADER_TEXT_BYTES: Final = 8192

MAX_KEY_BYTES: Final = 255
"""Bytes in UTF-8. A longer key is replaced by its hash."""

MAX_DELAY: Final = 365 * 86400.0
"""The longest delay, expiry and time limit of an event, in seconds."""

RESERVED: Final = ("CC", "BCC")  # RabbitMQ reads them as lists of further queues


class Content(Struct, frozen=True, gc=False):
    """An encoded payload, and those of Postroom's own ``headers`` that say how to read it."""

    body: bytes
    headers: Headers = {}


class Message(Struct, gc=False):
    """One event as the brokers see it.

    Attributes:
        id: A ULID, or the id that the publisher has given.
        body: The payload as JSON.
        headers: The publisher's own headers, and those of ``wire.headers``.
        published: When it was published, in seconds since the epoch.
    """

    id: str
    body: bytes
    headers: Headers
    published: float

    @property
    def epoch(self) -> str:
        """The ``Delivery.epoch`` of an event that a consumer has passed to a handler or a hook. It is never
        stored."""
        return ""

    @property
    def is_repeated(self) -> bool:
        """Whether an event that a consumer has passed to a handler may have had an attempt before."""
        return False


# A ULID is a time in milliseconds followed by random bits, written in Crockford's base 32.
_ULID_LENGTH: Final = 26
_TIME_LENGTH: Final = 10
_RANDOM_BYTES: Final = 10
_RANDOM_BITS: Final = 8 * _RANDOM_BYTES
_CROCKFORD = "0123456789ABCDEFGHJKMNPQRSTVWXYZ"

# For speed, it is encoded in pairs of characters, each of which stands for 10 bits.
_PAIRS: Final = [first + second for first, second in product(_CROCKFORD, repeat=2)]
_PAIR_MASK: Final = len(_PAIRS) - 1
_PAIR_SHIFTS: Final = tuple(range(120, -1, -10))
_STEM_SHIFTS: Final = _PAIR_SHIFTS[:-1]


def new_id() -> str:
    """Returns a ULID: 26 characters that sort by time (https://github.com/ulid/spec)."""
    milliseconds = int(time.time() * 1000)
    number = (milliseconds << _RANDOM_BITS) | int.from_bytes(os.urandom(_RANDOM_BYTES), "big")
    return "".join([_PAIRS[(number >> shift) & _PAIR_MASK] for shift in _PAIR_SHIFTS])


def new_ids(count: int) -> list[str]:
    """Returns ``count`` consecutive ULIDs of the current millisecond."""
    milliseconds = int(time.time() * 1000)
    start = (milliseconds << _RANDOM_BITS) | int.from_bytes(os.urandom(_RANDOM_BYTES), "big")
    end = start + count
    ids = []
    while start < end:
        # A block of up to 1,024 ids shares all characters but the last pair.
        stem = "".join([_PAIRS[(start >> shift) & _PAIR_MASK] for shift in _STEM_SHIFTS])
        block_end = min(end, (start | _PAIR_MASK) + 1)
        ids += [stem + _PAIRS[number & _PAIR_MASK] for number in range(start, block_end)]
        start = block_end
    return ids


def id_for_job(job: str, event_id: str) -> str:
    """Returns the id with the job's name appended, as in ``order-7@charge``, so that the jobs of a shared queue never
    have an id in common. The id is unchanged if it has that suffix already, or if ``job`` is empty."""
    if not job or not isinstance(event_id, str) or event_id.endswith(f"@{job}"):
        return event_id  # ``check_id`` and ``may_be_id`` refuse other types
    return f"{event_id}@{job}"


def job_in_id(event_id: str) -> str:
    """Returns what follows the last ``@`` of an id, which on a shared queue is its job, or an empty string."""
    if "@" not in event_id:
        return ""
    _, _, job = event_id.rpartition("@")
    return job


def time_in_id(event_id: str) -> float | None:
    """Returns the time in a ULID, which a job's name may follow, in seconds since the epoch. None for other ids."""
    event_id = event_id.partition("@")[0]
    if len(event_id) != _ULID_LENGTH or not set(event_id) <= set(_CROCKFORD):
        return None
    milliseconds = 0
    for character in event_id[:_TIME_LENGTH]:
        milliseconds = milliseconds * 32 + _CROCKFORD.index(character)
    return milliseconds / 1000


def check_id(queue: str, event_id: str) -> None:
    """Raises PostroomError if the value is not a valid id for an event."""
    is_valid = (
        isinstance(event_id, str)
        and 0 < len(event_id) <= MAX_ID_LENGTH
        and event_id.isprintable()
        and _utf8_length(event_id) <= _MAX_ID_BYTES
    )
    if not is_valid:
        raise PostroomError(
            f"the id {event_id!r:.130} for queue {queue!r} is invalid: give a str of 1 to 128 printable characters, "
            "255 bytes at most"
        )


def may_be_id(queue: str, event_id: str) -> bool:
    """Returns whether a broker can look up this id. This is laxer than ``check_id``, because other programs choose
    their own ids. PostgreSQL refuses NUL in a text. Raises PostroomError if the id is not a string."""
    if not isinstance(event_id, str):
        check_id(queue, event_id)
    return _utf8_length(event_id) >= 0 and "\0" not in event_id


def check_headers(queue: str, headers: Mapping[str, object]) -> None:
    """Raises PostroomError for headers that a broker would refuse."""
    size = 0
    for name, value in headers.items():
        if not isinstance(name, str) or not 0 < _utf8_length(name) <= MAX_HEADER_NAME_BYTES or name in RESERVED:
            raise PostroomError(
                f"header {str(name)[:130]!r} for queue {queue!r}: names are text of {MAX_HEADER_NAME_BYTES} bytes "
                "at most, and none is CC or BCC"
            )
        if isinstance(value, str) and not 0 <= _utf8_length(value) <= MAX_HEADER_TEXT_BYTES:
            raise PostroomError(f"header {name!r} for queue {queue!r}: text must be UTF-8, of 8 KiB at most")
        if not is_header(value):
            raise PostroomError(
                f"header {name!r} for queue {queue!r} must be text, a bool or a finite number, a whole one within 64 "
                f"bits; it is of type {type(value).__name__}"
            )
        size += _HEADER_OVERHEAD_BYTES + _utf8_length(name) + _utf8_length(str(value))
    if size > MAX_HEADERS_BYTES:
        raise PostroomError(
            f"the headers for queue {queue!r} take {size} bytes, and the limit is {MAX_HEADERS_BYTES}"
        )


def is_header(value: object) -> bool:
    """Returns whether a header may have this value: a string, a bool, a finite float or a 64-bit integer."""
    if isinstance(value, float):
        return math.isfinite(value)
    return isinstance(value, str) or (isinstance(value, int) and -(2**63) <= value < 2**63)


def bounded_key(text: str) -> str:
    """Returns a key, or its hash if it is too long."""
    key_bytes = text.encode()
    if len(key_bytes) <= MAX_KEY_BYTES:
        return text
    return "blake2b:" + hashlib.blake2b(key_bytes, digest_size=32).hexdigest()


def _utf8_length(text: str) -> int:
    """Returns the length in bytes of UTF-8, or -1 if the text cannot be encoded."""
    try:
        return len(text.encode())
    except UnicodeEncodeError:
        return -1
