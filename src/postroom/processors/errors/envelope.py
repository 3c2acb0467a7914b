"""Parses the envelopes that Sentry's SDKs send: a JSON header line, then items with a JSON header line each.

https://develop.sentry.dev/sdk/foundations/transport/envelopes/"""

import json
import zlib
from base64 import b64decode
from collections.abc import Callable, Iterator
from io import BufferedReader, RawIOBase
from typing import Any
from urllib.parse import urlsplit

MAX_BYTES = 1 << 20
"""The maximum size of an envelope after decompression. Skipped items, such as screenshots, do not count."""
MAX_SKIPPED_BYTES = 100 << 20
"""The maximum total size of an envelope's skipped items. Sentry has the same limit."""
MAX_ITEMS = 100
_CHUNK_SIZE = 1 << 16


class EnvelopeRefused(ValueError):
    """A request is rejected. ``status`` is the HTTP status of the response, such as 413 if a limit is exceeded."""

    def __init__(self, status: int, reason: str) -> None:
        super().__init__(reason)
        self.status = status


def decompressed(read: Callable[[int], bytes], encoding: str) -> BufferedReader:
    """Returns a stream that decompresses the output of ``read`` incrementally, so that it needs little memory.

    ``encoding`` is the request's Content-Encoding. Raises EnvelopeRefused if it is unknown. Reading raises ValueError
    if the data are corrupt."""
    chunks: Iterator[bytes] = iter(lambda: read(_CHUNK_SIZE), b"")
    if encoding in ("gzip", "x-gzip", "deflate"):
        chunks = _decompress_zlib(chunks, encoding)
    elif encoding == "br":
        chunks = _decompress_brotli(chunks)
    elif encoding not in ("", "identity"):
        raise EnvelopeRefused(415, f"Content-Encoding {encoding!r} is unknown: use gzip")
    return BufferedReader(_ChunkStream(chunks), _CHUNK_SIZE)


class _ChunkStream(RawIOBase):
    """A readable raw stream over an iterator of byte strings."""

    def __init__(self, chunks: Iterator[bytes]) -> None:
        self._chunks = chunks
        self._chunk = memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        while not self._chunk:
            chunk = next(self._chunks, None)
            if chunk is None:
                return 0
            self._chunk = memoryview(chunk)
        size = min(len(buffer), len(self._chunk))
        buffer[:size] = self._chunk[:size]
        self._chunk = self._chunk[size:]
        return size


def _decompress_zlib(chunks: Iterator[bytes], encoding: str) -> Iterator[bytes]:
    """Yields the decompressed pieces of gzip or zlib data. Raises ValueError if the data are corrupt."""
    decompressor = zlib.decompressobj(wbits=47)  # gzip or zlib, as its header says
    try:
        for chunk in chunks:
            while chunk:
                yield decompressor.decompress(chunk, _CHUNK_SIZE)
                chunk = decompressor.unconsumed_tail
        yield decompressor.flush()
    except zlib.error as error:
        raise ValueError(f"the {encoding} data are damaged: {error}") from None


def _decompress_brotli(chunks: Iterator[bytes]) -> Iterator[bytes]:
    """Yields the decompressed pieces of Brotli data. Raises ValueError if the data are corrupt, and EnvelopeRefused
    if the package ``brotli`` is not installed."""
    try:
        import brotli  # optional: only some SDKs use it
    except ModuleNotFoundError:
        raise EnvelopeRefused(
            415, "to accept brotli, install it on the server: pip install 'postroom[errors]'"
        ) from None
    decompressor = brotli.Decompressor()
    try:
        for chunk in chunks:
            part = decompressor.process(chunk, output_buffer_limit=_CHUNK_SIZE)
            while part or not decompressor.can_accept_more_data():
                yield part
                part = decompressor.process(b"", output_buffer_limit=_CHUNK_SIZE)
    except brotli.error as error:
        raise ValueError(f"the brotli data are damaged: {error}") from None


Item = tuple[str, dict[str, Any]]
"""An item's type and payload: an error (``event``), or counts of errors that the SDK dropped (``client_report``)."""


class Envelope:
    """A parser for one envelope. The constructor reads the header, and ``items`` reads the rest. Both raise
    ValueError for invalid input."""

    def __init__(self, data: BufferedReader) -> None:
        self._data = data
        self._left, self._left_to_skip = MAX_BYTES, MAX_SKIPPED_BYTES
        self.header = _parse_object(self._read(data.readline))

    def items(self) -> list[Item]:
        """Reads and returns the events and client reports, and skips all other items, such as screenshots.

        If a limit is exceeded, it raises EnvelopeRefused, unless an event has already been read; then it ignores the
        rest."""
        items: list[Item] = []
        try:
            for _ in range(MAX_ITEMS):
                while (line := self._read(self._data.readline)) in (b"\n", b"\r\n"):
                    pass
                if not line:
                    break
                item_header = _parse_object(line)
                length = item_header.get("length")
                length = length if type(length) is int and length >= 0 else None
                if item_header.get("type") not in ("event", "client_report"):
                    self._skip(length)
                elif length is None:
                    items.append((item_header["type"], _parse_object(self._read(self._data.readline))))
                else:
                    items.append((item_header["type"], _parse_object(self._read(self._data.read, length))))
            else:
                if self._data.peek(1):
                    raise EnvelopeRefused(413, f"an envelope may have {MAX_ITEMS} items")
        except EnvelopeRefused:
            if "event" not in dict(items):
                raise
        if [kind for kind, _ in items].count("event") > 1:  # Sentry's rule; it also limits the work of a request
            raise ValueError("an envelope may have one event")
        return items

    def _read(self, read: Callable[[int], bytes], length: int = MAX_BYTES) -> bytes:
        """Reads up to ``length`` bytes with ``read``. Raises EnvelopeRefused if the envelope exceeds
        ``MAX_BYTES``."""
        data = read(min(length, self._left + 1))
        self._left -= len(data)
        if self._left < 0:
            raise EnvelopeRefused(413, f"an envelope may have {MAX_BYTES} bytes, without its attachments")
        return data

    def _skip(self, length: int | None) -> None:
        """Discards ``length`` bytes, or the rest of the line if it is None. Raises EnvelopeRefused if more than
        ``MAX_SKIPPED_BYTES`` have been skipped in all."""
        while length != 0:
            part = self._data.readline(_CHUNK_SIZE) if length is None else self._data.read(min(length, _CHUNK_SIZE))
            self._left_to_skip -= len(part)
            if self._left_to_skip < 0:
                raise EnvelopeRefused(413, f"attachments may have {MAX_SKIPPED_BYTES} bytes")
            if not part or (length is None and part.endswith(b"\n")):
                return
            length = None if length is None else length - len(part)


def read_event(data: BufferedReader) -> dict[str, Any]:
    """Parses the body of a request to the legacy store endpoint: one event as JSON, possibly compressed with zlib and
    encoded as base64. Raises ValueError if it is invalid or too large."""
    content = data.read(MAX_BYTES + 1)
    if len(content) <= MAX_BYTES and not content.lstrip().startswith(b"{"):
        try:
            content = zlib.decompressobj().decompress(b64decode(content), MAX_BYTES + 1)
        except ValueError, zlib.error:
            raise ValueError("an event is a JSON object") from None
    if len(content) > MAX_BYTES:
        raise EnvelopeRefused(413, f"an event may have {MAX_BYTES} bytes")
    return {_LEGACY_KEYS.get(name, name): value for name, value in _parse_object(content).items()}


_LEGACY_KEYS = {
    "sentry.interfaces.Exception": "exception",
    "sentry.interfaces.Message": "logentry",
    "sentry.interfaces.Http": "request",
    "sentry.interfaces.User": "user",
    "sentry.interfaces.Breadcrumbs": "breadcrumbs",
}


def _parse_object(data: bytes) -> dict[str, Any]:
    """Parses JSON that must be an object. Raises ValueError otherwise."""
    try:
        content = json.loads(data)
    except RecursionError:
        raise ValueError("the JSON is nested too deeply") from None
    if not isinstance(content, dict):
        raise ValueError("an envelope consists of JSON objects")
    return content


def dsn_key(dsn: Any) -> str:
    """Returns the key in a DSN such as ``https://KEY@example.com/1``, or "" if it has none. Browsers that report
    through a tunnel send the key only in the DSN."""
    try:
        return urlsplit(str(dsn)[:500]).username or ""  # urlsplit caches its input, and can be slow on long text
    except ValueError:
        return ""


def discarded_errors(report: dict[str, Any]) -> list[tuple[int, str]]:
    """Returns a (count, reason) pair for each entry of a client report about errors that the SDK dropped. Errors that
    the application filtered out on purpose are left out."""
    discarded = report.get("discarded_events")
    return [
        (min(entry["quantity"], 1_000_000), _REASONS.get(str(entry.get("reason")), "the library has dropped them"))
        for entry in (discarded[:MAX_ITEMS] if isinstance(discarded, list) else [])
        if isinstance(entry, dict)
        and entry.get("category") == "error"
        and isinstance(entry.get("quantity"), int)
        and entry["quantity"] > 0
        and entry.get("reason") not in ("sample_rate", "before_send", "event_processor", "ignored")
    ]


_REASONS = {
    "queue_overflow": "there were too many at the same time",
    "buffer_overflow": "there were too many at the same time",
    "ratelimit_backoff": "the server had no room for more",
    "network_error": "the network or the server failed",
    "send_error": "the server refused them",
}
"""The messages for the SDKs' reason codes. Each message becomes a separate error kind, so a client must not be able
to choose the text."""
