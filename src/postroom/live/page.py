"""What a page needs in order to receive live events without a gap: a position in the stream, and a token."""

import hashlib
import json
import logging
import math
import time
from collections.abc import Iterable
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary

from postroom.base.system.threads import call_with_timeout, start
from postroom.errors import PostroomError, SettingsError
from postroom.extend import Queue, Runtime, broker, current, find_queue, setting

from .send import EVENTS, audiences_with_ids
from .token import issue
from .window import position_of

FRESH: Final = 1.0  # seconds after which a cached position is refreshed in the background
USABLE: Final = 5.0
"""Seconds for which a cached position is used. An older one is correct too, but replays more events to the page."""
WAIT: Final = 1.0
"""Seconds that a page waits for the broker at most."""

UNKNOWN: Final = "unknown"
"""The position while the broker is unavailable. The page is told to reload when the broker is back."""

_latest: Final[WeakKeyDictionary[Runtime, tuple[str, float]]] = WeakKeyDictionary()
"""The latest position and when it was asked for. Each test has a runtime, and so a stream, of its own."""
_refreshing = False


def position() -> str:
    """Returns the position of the stream's latest event, or of one a few seconds before. Take it before you read the
    page's data from the database: then no event can be missing between the two.

    Asking the broker takes some milliseconds, so the answer is cached briefly. Returns ``"unknown"`` if the broker
    does not answer within a second."""
    global _refreshing
    runtime = current()
    value, asked_at = _latest.get(runtime, ("", -math.inf))
    age = time.monotonic() - asked_at
    if age > USABLE and value != UNKNOWN:
        try:
            call_with_timeout(partial(_refresh, runtime), "postroom-position", WAIT)
        except TimeoutError:  # the next pages do not wait
            _latest[runtime] = UNKNOWN, time.monotonic()
        value, asked_at = _latest[runtime]
        return value if time.monotonic() - asked_at < USABLE else UNKNOWN
    if age > FRESH and not _refreshing:
        _refreshing = True
        try:
            start(partial(_refresh, runtime), "postroom-position")
        except RuntimeError:  # the program is ending
            _refreshing = False
    return value


def _refresh(runtime: Runtime) -> None:
    global _refreshing
    asked_at = time.monotonic()
    try:
        _latest[runtime] = position_of(broker().newest(EVENTS)), asked_at
    except PostroomError as error:
        logging.getLogger("postroom").warning(
            "pages that are rendered now may miss live events that are sent before they connect, because the latest "
            "event cannot be read from the broker: %s",
            error,
        )
        _latest[runtime] = UNKNOWN, asked_at
    finally:
        _refreshing = False


def token(
    user: object,
    audiences: Iterable[str],
    since: float | Queue[Any] | str | Iterable[Queue[Any] | str] | None = None,
    publish: Queue[Any] | str | Iterable[Queue[Any] | str] = (),
    session: str = "",
) -> str:
    """Returns a token that lets a user listen to audiences for an hour. Send it as the cookie ``postroom_live``, with
    HttpOnly.

    Args:
        user: The user's id, or None or an empty string for somebody who is not logged in.
        audiences: The names of the audiences.
        since: When you began to read what the user may see, by ``time.time``; now by default.
        publish: The queues to which the user's browser may publish. They are also accepted in the position of
            ``since``.
        session: A name of this login, by which its tokens can be revoked.

    Raises:
        SettingsError: The setting ``live_secret`` is missing.
        UnknownQueue: A queue of ``publish`` is not declared.
    """
    secret = signing_secret()
    if since is not None and not isinstance(since, int | float):
        return token(user, audiences, publish=since, session=session)
    queues = queue_names([publish] if isinstance(publish, str | Queue) else publish)
    user_id = getattr(user, "pk", user)
    name = "" if user_id is None else user_id
    return issue(secret, name, audiences_with_ids(audiences), since=since, publish=queues, session=session)


def signing_secret() -> str:
    """Returns the setting live_secret. Raises SettingsError if there is none."""
    secret: str | None = setting("live_secret")
    if secret is None:
        raise SettingsError("live events need the setting live_secret, which signs the tokens of browsers")
    return secret


def queue_names(queues: Iterable[Queue[Any] | str]) -> list[str]:
    """Returns the sorted names of these queues. Raises UnknownQueue."""
    return sorted({find_queue(queue).name for queue in queues})


def rights(user: str, audiences: Iterable[str], queues: list[str]) -> str:
    """Returns a hash of what a user may do, by which a page notices a change."""
    return hashlib.blake2b(json.dumps([user, sorted(set(audiences)), queues]).encode(), digest_size=8).hexdigest()
