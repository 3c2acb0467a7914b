"""``send_event``: one entry in the stream, however many browsers will get it.

The stream keeps events for 7 days, up to 4 GB on RabbitMQ and 1 GB elsewhere. Older ones can remain for weeks:
RabbitMQ deletes whole segments, and SQLite deletes only when an event is sent. On a single RabbitMQ node, a power cut
can lose the latest ones. The names in ``to`` may have 8 KiB together, and each 128 characters without spaces.
"""

import time
from collections.abc import Iterable, Sequence
from functools import cache
from itertools import accumulate
from typing import Any, Final

from postroom.base.system.threads import refuse_on_a_loop
from postroom.base.wire.codec import Codec
from postroom.base.wire.encryption import masked_json
from postroom.base.wire.message import MAX_HEADER_TEXT_BYTES, Headers, Message, check_id, new_id
from postroom.errors import PostroomError, WrongPayload
from postroom.extend import asend_messages, joins_at_call, refuse_async, send_messages

from .users import names_to_revoke

EVENTS: Final = "live.stream"
REVOKED: Final = "revoked.stream"
"""The stream of revocations. An entry names a user, or a session as a pair of the user and the session's name."""

TO: Final = "postroom-to"
"""The header that names the audiences, with spaces between them."""
LATEST: Final = "postroom-latest"
"""The header for ``key``: a client that was away may skip an event if a later one has the same key."""

MAX_EVENT_BYTES: Final = 65_536
MAX_EVENT_DEPTH: Final = 900
"""Levels of nesting. Python's own limit differs between its versions, and is about 1,000 in the strictest."""
MAX_AUDIENCE_LENGTH: Final = 128

_NOT_BRACKETS: Final = bytes(byte for byte in range(256) if byte not in b"[]{}")


def send_event(
    event: Any,
    *,
    to: str | Iterable[str],
    key: str | None = None,
    event_id: str | None = None,
    outbox: bool = True,
    using: str | None = None,
    connection: Any = None,
) -> str:
    """Sends an event to every browser that listens to one of the audiences in ``to``, and returns the event's id.

    It joins the open transaction. ``outbox``, ``using`` and ``connection`` are those of ``Job.with_options``, and the
    errors those of ``Job.enqueue``.

    Args:
        event: Any value that can be JSON, up to 64 KiB, such as a dict, a dataclass or a pydantic model.
        to: One or more audiences, such as ``"user:7"`` or ``"channel:3"``. One whose id is missing, such as
            ``"user:None"``, is refused.
        key: A browser that reconnects may skip this event if a later one has the same key and audiences.
        event_id: Your own id. If you send the event again after ``PublishUnknown``, it arrives once.
    """
    refuse_async("send_event", "asend_event", connection)
    message = message_of(event, to, key, event_id)
    send_messages(EVENTS, [message], 0, outbox=outbox, using=using, connection=connection)
    return message.id


@joins_at_call
async def asend_event(
    event: Any,
    *,
    to: str | Iterable[str],
    key: str | None = None,
    event_id: str | None = None,
    outbox: bool = True,
    connection: Any = None,
) -> str:
    """Works like ``send_event``, from async code. It takes the connections of ``aenqueue``."""
    message = message_of(event, to, key, event_id)
    await asend_messages(EVENTS, [message], 0, outbox=outbox, connection=connection)
    return message.id


def revoke(user: object, *, outbox: bool = True, using: str | None = None, connection: Any = None) -> None:
    """Revokes a user's tokens for live events. Call it after any change to what the user may see.

    Each live server closes the user's connections when it reads the revocation from the broker. The pages fetch a new
    token, and reload if the user's rights have changed. In a transaction it takes effect after the commit.

    ``outbox``, ``using`` and ``connection`` are those of ``Job.with_options``.

    Args:
        user: An id, or a model instance.
    """
    if connection is None:
        refuse_on_a_loop("revoke", "asyncio.to_thread(revoke, …)")
    send_messages(REVOKED, _revocations([user]), 0, outbox=outbox, using=using, connection=connection)


def revoke_users(users: Iterable[object]) -> None:
    """Revokes, as ``revoke`` does, the tokens of many users with one publish."""
    send_messages(REVOKED, _revocations(users))


def revoke_session(user: object, session: str) -> None:
    """Revokes, as ``revoke`` does, only the tokens that were issued for this session."""
    bodies = [_codec(list).encode(REVOKED, [name, session]) for name in names_to_revoke(user)]
    send_messages(REVOKED, [Message(new_id(), body, {}, time.time()) for body in bodies])


def _revocations(users: Iterable[object]) -> list[Message]:
    bodies = [_codec(str).encode(REVOKED, name) for user in users for name in names_to_revoke(user)]
    return [Message(new_id(), body, {}, time.time()) for body in bodies]


def message_of(event: Any, to: str | Iterable[str], key: str | None = None, event_id: str | None = None) -> Message:
    """Builds the stream's entry for an event. Raises the same exceptions for wrong arguments as ``send_event``."""
    audiences = [to] if isinstance(to, str) else list(dict.fromkeys(to))
    check_audiences(audiences)
    headers: Headers = {TO: " ".join(audiences)}
    if len(str(headers[TO]).encode()) > MAX_HEADER_TEXT_BYTES:
        raise PostroomError(
            f"a live event to {len(audiences)} audiences, whose names take more than 8 KiB: send it to one audience"
            " that all of them listen to"
        )
    if key is not None:
        headers[LATEST] = key
    if event_id is not None:
        check_id(EVENTS, event_id)
    body = _codec(type(event)).encode(EVENTS, event)  # type: ignore[arg-type]  # every class is hashable
    body = masked_json(body)
    if len(body) > MAX_EVENT_BYTES:
        raise WrongPayload(
            f"a live event of {len(body):,} bytes as JSON; {MAX_EVENT_BYTES:,} is the limit: send an id, and let the"
            " page fetch the rest"
        )
    if is_too_deep(body):
        raise WrongPayload(
            f"a live event is nested more than {MAX_EVENT_DEPTH} levels deep: send an id, and let the page fetch"
            " the rest"
        )
    return Message(event_id or new_id(), body, headers, time.time())


def is_too_deep(body: bytes) -> bool:
    """Returns whether this JSON has more than ``MAX_EVENT_DEPTH`` levels of arrays and objects."""
    if body.count(b"[") + body.count(b"{") <= MAX_EVENT_DEPTH:
        return False
    without_escapes = body.replace(b"\\\\", b"").replace(b'\\"', b"")
    outside_strings = b"".join(without_escapes.split(b'"')[::2])
    steps = (1 if bracket in b"[{" else -1 for bracket in outside_strings.translate(None, _NOT_BRACKETS))
    return max(accumulate(steps, initial=0)) > MAX_EVENT_DEPTH


def check_audiences(audiences: Sequence[str]) -> None:
    """Raises PostroomError if there is no audience, or if a name is invalid."""
    if not audiences:
        raise PostroomError('a live event needs an audience: to=["channel:3"]')
    for audience in audiences:
        if not 0 < len(audience) <= MAX_AUDIENCE_LENGTH or not audience.isprintable() or " " in audience:
            raise PostroomError(
                f"{audience[:140]!r} cannot name an audience: write 1 to {MAX_AUDIENCE_LENGTH} printable characters"
                ' without spaces, such as "channel:3"'
            )
        if _lacks_id(audience):
            raise PostroomError(
                f"{audience!r} cannot name an audience, because its id is None, and all anonymous visitors would "
                "share it: check for None before you send the event"
            )


def audiences_with_ids(audiences: Iterable[str]) -> list[str]:
    """Returns the audiences without those such as ``user:None``, so that an anonymous visitor keeps only the public
    ones. ``audiences`` may also be a single name."""
    names = [audiences] if isinstance(audiences, str) else audiences
    return [name for name in names if not _lacks_id(name)]


def _lacks_id(audience: str) -> bool:
    return "None" in audience.split(":")[1:]


@cache
def _codec(kind: type) -> Codec[Any]:
    return Codec(Any if kind in (dict, list, str, int, float, bool, type(None)) else kind, is_read_back=False)
