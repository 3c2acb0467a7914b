"""Trims the streams to which nobody appends any more, and returns the file's free pages to the file system."""

import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from postroom.base.databases.batches import Batches, delete_in_batches
from postroom.base.wire.stream import stream_retention

from . import faults
from .connection import Handle

TRIM_BATCH_SIZE: Final = 250
VACUUM_BATCH_SIZE: Final = 128  # pages

SPARE_BYTES: Final = 8 << 20
"""The free space that the file and its log may keep, so that they do not shrink and grow with each small backlog."""
SPARE_SHARE: Final = 0.25
"""Shrinking begins only when this share of the file is free."""

MAX_REWRITTEN_BYTES: Final = 16 << 20
"""A file of release 0.5 or earlier cannot shrink in steps until it has been rewritten. That blocks all writers, so it
waits until the file holds no more than this."""

_INCREMENTAL: Final = 2  # a value of ``PRAGMA auto_vacuum``

_NEXT_STREAM: Final = "SELECT min(stream) FROM streams WHERE stream > ?"
# The newest entry stays, because it has the stream's size.
_OLD_ENTRIES: Final = """
SELECT "offset" FROM (SELECT "offset", published FROM streams WHERE stream = ?1 ORDER BY "offset" LIMIT ?3)
WHERE published < ?2 AND "offset" < (SELECT max("offset") FROM streams WHERE stream = ?1)"""


def clean_up(handle: Handle) -> Batches:
    """Takes the write lock only if there is something to do. Raises BrokerError."""
    with faults.as_broker_error(handle.path):
        yield from _trim_streams(handle)
        yield from _shrink_file(handle)
        _shrink_log(handle)


def _trim_streams(handle: Handle) -> Batches:
    now = time.time()

    def oldest(stream: str) -> object:
        with handle.reading() as connection:
            return connection.execute(_OLD_ENTRIES, (stream, now - stream_retention(stream), 1)).fetchall()

    def delete(stream: str) -> int:
        with handle.transaction(durable=False) as connection:
            statement = f'DELETE FROM streams WHERE "offset" IN ({_OLD_ENTRIES})'  # noqa: S608
            return connection.execute(statement, (stream, now - stream_retention(stream), TRIM_BATCH_SIZE)).rowcount

    stream = ""
    while True:
        with handle.reading() as connection:
            ((stream,),) = connection.execute(_NEXT_STREAM, (stream,)).fetchall()
        if stream is None:
            return
        yield from delete_in_batches(partial(oldest, stream), partial(delete, stream))


def _shrink_file(handle: Handle) -> Batches:
    page_size = _pragma(handle, "page_size")
    size = _pragma(handle, "page_count") * page_size
    free = _pragma(handle, "freelist_count") * page_size
    if free <= max(SPARE_BYTES, size * SPARE_SHARE):
        return
    if _pragma(handle, "auto_vacuum") != _INCREMENTAL:
        if size - free <= MAX_REWRITTEN_BYTES:
            handle.run_alone("PRAGMA auto_vacuum = INCREMENTAL; VACUUM")
    else:
        while _pragma(handle, "freelist_count") * page_size > SPARE_BYTES / 2:
            handle.run_alone(f"PRAGMA synchronous = NORMAL; PRAGMA incremental_vacuum({VACUUM_BATCH_SIZE})")
            pages = _pragma(handle, "page_count")
            yield
            if _pragma(handle, "page_count") != pages:  # another process shrinks it, or a new backlog has come
                return
    _checkpoint(handle)


def _shrink_log(handle: Handle) -> None:
    with suppress(FileNotFoundError):
        if Path(f"{handle.path}-wal").stat().st_size > SPARE_BYTES:
            _checkpoint(handle)


def _checkpoint(handle: Handle) -> None:
    """Copies the log into the file, which only then gets shorter, and empties the log unless somebody is reading it.
    Writers wait only for the second part."""
    with handle.reading() as connection:
        connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchall()
    handle.run_alone("PRAGMA wal_checkpoint(TRUNCATE)")


def _pragma(handle: Handle, name: str) -> int:
    with handle.reading() as connection:
        return int(connection.execute(f"PRAGMA {name}").fetchall()[0][0])
