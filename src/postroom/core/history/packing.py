"""Packs attempts into segments, and names the keys by which a segment is found."""

import struct
import zlib
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from itertools import pairwise
from operator import attrgetter
from typing import Final

import msgspec
from msgspec import Struct

from postroom.base.wire.tenants import Tenant
from postroom.brokers.segments import BUCKETS, Segment, range_key
from postroom.errors import BrokerError

from .attempt import RecordedAttempt

MAX_ATTEMPTS: Final = 1000  # in one segment. A search unpacks the whole segment, which takes a millisecond
MAX_BYTES: Final = 256_000  # of one segment before it is compressed, unless it has only one attempt

DETAILS: Final = "\0details"
"""The key of the segments from which something may have to be erased."""

_BUCKET_BOUNDS: Final = [(bucket << 32) // BUCKETS for bucket in range(BUCKETS + 1)]
"""The buckets divide the range of 32-bit hashes evenly."""


class _Duration(Struct, array_like=True, gc=False):
    """The beginning of a ``RecordedAttempt``."""

    queue: msgspec.Raw
    id: msgspec.Raw
    ended: float
    seconds: float | None


_decode_durations = msgspec.msgpack.Decoder(list[_Duration]).decode
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[RecordedAttempt]).decode
_split = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


def pack(attempts: Sequence[RecordedAttempt], mergeable: bool = True) -> Iterator[Segment]:
    """Yields compressed segments for attempts of one queue, within ``MAX_ATTEMPTS`` and ``MAX_BYTES`` each. With
    ``mergeable``, a small last segment is marked for merging."""
    for start in range(0, len(attempts), MAX_ATTEMPTS):
        part = attempts[start : start + MAX_ATTEMPTS]
        encoded = _encode(part)
        if len(encoded) > MAX_BYTES and len(part) > 1:
            yield from pack(part[: len(part) // 2], mergeable=False)
            yield from pack(part[len(part) // 2 :], mergeable=False)
            continue
        end_times = list(map(attrgetter("ended"), part))
        is_small = mergeable and len(part) < MAX_ATTEMPTS // 2 and len(encoded) < MAX_BYTES // 2
        hour = int(max(end_times) // 3600) if is_small else None
        body = zlib.compress(encoded, level=zlib.Z_BEST_SPEED)
        yield Segment(part[0].queue, min(end_times), max(end_times), hour, _keys(part), body, *_id_range(part))


def unpack(body: bytes, hint: str | None = None, min_seconds: float = 0.0) -> list[RecordedAttempt]:
    """Returns the attempts of a segment. With a ``hint``, it may leave out those that do not contain this text,
    ignoring case, which is several times faster. So is leaving out those that took less than ``min_seconds``. Raises
    BrokerError if the segment is damaged."""
    try:
        encoded = zlib.decompress(body)
        if min_seconds:
            durations = enumerate(_decode_durations(encoded))
            positions = [position for position, attempt in durations if (attempt.seconds or 0.0) >= min_seconds]
            raw_attempts = _split(encoded) if positions else []
            encoded = _encode([raw_attempts[position] for position in positions])
        elif hint and hint.isascii():
            text = hint.lower().encode()
            candidates = [raw_attempt for raw_attempt in _split(encoded) if text in bytes(raw_attempt).lower()]
            # If nothing matches, the stored value may equal the hint only after case folding, as "ß" equals "ss".
            if 0 < len(candidates) < MAX_ATTEMPTS // 2:
                encoded = _encode(candidates)
        return _decode(encoded)
    except (zlib.error, msgspec.DecodeError) as error:
        raise BrokerError(f"a part of the history cannot be read: {error}") from error


def value_key(value: str) -> str:
    return f"\0value {value.casefold()}"


def tenant_key(name: str) -> str:
    return f"\0tenant {name.casefold()}"


def tenant_keys(tenant: Tenant) -> set[str]:
    """Returns the search keys for a tenant's name, its schema, and both as they are displayed."""
    return {tenant_key(name) for name in (tenant.name, tenant.schema, str(tenant)) if name}


def parent_key(event_id: str) -> str:
    return f"\0parent {event_id}"


def kind_key(outcome: str | None, name: str | None) -> str:
    """Returns the search key for an outcome, an event name or both."""
    return f"\0kind {outcome} {name}"


def hashed(key: str) -> bytes:
    return zlib.crc32(key.encode("utf-8", "backslashreplace")).to_bytes(4, "big")


def _id_range(attempts: Sequence[RecordedAttempt]) -> tuple[str, str]:
    """Returns the lowest and the highest ``range_key`` of the attempts' ids."""
    ids = [attempt.id for attempt in attempts]
    joined = "".join(ids)
    if not joined.isascii() or "\0" in joined:  # Otherwise the keys sort as the ids do.
        ids = list(map(range_key, ids))
    return range_key(min(ids)), range_key(max(ids))


def _keys(attempts: Sequence[RecordedAttempt]) -> list[bytes]:
    """Returns the sorted CRC-32 hashes of the attempts' search keys, as one byte string for each bucket. The keys are
    the ids themselves, and those for outcomes, names, parents, tenants, field values and ``DETAILS``."""
    keys = {attempt.id for attempt in attempts}
    for outcome, name in {(attempt.outcome, attempt.name) for attempt in attempts}:
        keys |= {kind_key(outcome, None), kind_key(None, name), kind_key(outcome, name)}
    keys |= {parent_key(attempt.parent_id) for attempt in attempts if attempt.parent_id}
    detailed_attempts = [attempt for attempt in attempts if attempt.has_details]
    if detailed_attempts:
        keys.add(DETAILS)
        for tenant in {attempt.tenant for attempt in detailed_attempts}:
            keys |= tenant_keys(tenant)
        keys |= {
            value_key(value)
            for attempt in detailed_attempts
            for values in attempt.fields.values()
            for value in values
        }
    hashes = sorted(map(zlib.crc32, map(str.encode, keys)))
    packed = struct.pack(f">{len(hashes)}I", *hashes)
    bounds = [4 * bisect_left(hashes, bound) for bound in _BUCKET_BOUNDS]  # Each hash takes 4 bytes.
    return [packed[start:end] for start, end in pairwise(bounds)]
