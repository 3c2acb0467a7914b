"""Decides which events of a queue with ``unique_by`` are duplicates."""

from postroom.base.wire import headers as h
from postroom.base.wire.message import Message

UniqueKey = tuple[str, str, int]


def unique_key(message: Message) -> UniqueKey | None:
    """Returns the event's deduplication key. Of the waiting events with the same key, only the newest must run.

    Returns None for an event that must always run: one whose result is awaited; one that cancels another or may
    expire; and one without a key, from a foreign program or from before ``unique_by`` was set. The key includes the
    payload's version, because this consumer may be unable to read another version.
    """
    headers = message.headers
    by, key = h.text(headers, h.UNIQUE_BY), h.key(headers, h.LIMIT_KEY)
    if not by or key is None or h.awaits_result(headers) or h.CANCELS in headers or h.DEADLINE in headers:
        return None
    return by, key, h.number(headers, h.VERSION, 1)
