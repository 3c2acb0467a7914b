"""Tokens say who a browser's user is, which audiences that user may listen to, and to which queues they may publish.

A token is ``PAYLOAD.SIGNATURE``, both in URL-safe base64 without padding. The payload is compressed JSON (``zlib``);
the signature is its HMAC-SHA256 with the application's secret. It travels in a cookie, which browsers limit to 4,096
bytes: that is room for some 700 audiences such as ``channel:3``.

A page's own token is visible to its scripts, so it is *bound*: it begins with ``~``, and it is valid only
together with an HttpOnly cookie. In Django that cookie belongs to one login. A mount knows no sessions, so its cookie
is the same for all logins of a user."""

import hashlib
import hmac
import time
import zlib
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Callable, Iterable
from typing import Final

import msgspec
from msgspec import Struct

from postroom.base.pasted_settings import strip_invisible
from postroom.base.wire.message import check_id
from postroom.errors import PostroomError

from .send import check_audiences

COOKIE: Final = "postroom_live"
HEADER: Final = "Postroom-Token"
"""Carries a page's token. Authorization may belong to a proxy, or to the application around a mount."""
LIFETIME: Final = 3600.0
"""Seconds for which a token is valid at most. Then the connection is closed, and the page fetches a new token."""
MAX_TOKEN_LENGTH: Final = 3900  # leaves room for the cookie's name and attributes
MAX_JSON: Final = 65_536  # bytes of a payload after decompression
_BOUND: Final = "~"


class Claims(Struct, frozen=True):
    """What a token says. ``user`` is empty for somebody who is not logged in. Times are in seconds since the epoch.
    ``queues``: where the user's browser may publish. ``session``: identifies the login, if the application provides
    that. ``scope``: the page's scope, if a mount must ask the application about the user at each request."""

    user: str
    audiences: tuple[str, ...]
    issued: float
    expires: float
    queues: tuple[str, ...] = ()
    session: str = ""
    scope: dict[str, str] | None = None


class BadToken(Exception):
    """A token is missing, forged, damaged or expired: the message says which."""


def own_audience(user: str) -> str:
    """Returns the private audience on which a user receives the outcomes of the events that they have published."""
    return f"postroom-publisher:{user}"


def issue(
    secret: str,
    user: object,
    audiences: Iterable[str],
    lifetime: float = LIFETIME,
    since: float | None = None,
    publish: Iterable[str] = (),
    session: str = "",
    bound: bool = False,
    scope: dict[str, str] | None = None,
) -> str:
    """Returns a signed token for ``user``, valid for ``lifetime`` seconds. ``audiences``: one, or several. ``since``:
    when the rights of the user were read, by ``time.time``; now by default. A later revocation makes the token void.
    ``publish``: the names of the queues to which the user may publish. ``session`` and ``scope``: see
    ``Claims``. ``bound``: the token is valid only together with ``binding_cookie``.

    Raises PostroomError where the token would not fit a cookie, and where somebody without an id would publish."""
    names = (audiences,) if isinstance(audiences, str) else tuple(dict.fromkeys(audiences))
    queues = tuple(publish)
    if queues:
        if not str(user):
            raise PostroomError(f"only a user with an id can publish to queue {queues[0]!r}")
        check_id(queues[0], f"{user}:{'0' * 36}")  # as long as the ids of the user's events
        names = (*names, own_audience(str(user)))
    if names:
        check_audiences(names)
    now = time.time() if since is None else since
    claims = Claims(
        user=str(user),
        audiences=names,
        issued=now,
        expires=now + lifetime,
        queues=queues,
        session=session,
        scope=scope,
    )
    payload = _text(zlib.compress(msgspec.json.encode(claims), 9))
    key = strip_invisible(secret)
    token = f"{payload}.{_text(_signature(key, payload))}"
    if len(token) > MAX_TOKEN_LENGTH:
        raise PostroomError(
            f"user {user!r} would listen to {len(names)} audiences, which is more than fits a cookie: use larger"
            ' audiences, such as "team:1" for all its channels'
        )
    return f"{_BOUND}{payload}.{_text(_signature(key, payload, 'bound token'))}" if bound else token


def binding_cookie(secret: str, user: str, session: str) -> tuple[str, str]:
    """Returns the name and the value of the cookie that the bound tokens of a login need. It grants nothing alone.
    Each user has another name, because tabs with bearer tokens may belong to different users."""
    value = _signature(strip_invisible(secret), msgspec.json.encode([user, session]).decode(), "cookie")
    return f"{COOKIE}_{zlib.crc32(user.encode()):08x}", _text(value[:16])


def choose_token(page_token: str, authorization: str, cookie: Callable[[str], str | None]) -> str:
    """Returns the page's own token, or else the bearer token in ``authorization``, or else the one in the cookie."""
    kind, _, bearer = authorization.partition(" ")  # any other kind is for a proxy
    return page_token or (bearer if kind == "Bearer" else cookie(COOKIE) or "")


def check(secret: str, token: str, cookie: Callable[[str], str | None] = lambda _: None) -> Claims:
    """Returns a token's claims, if this secret signed it and it has not expired. ``cookie`` returns the request's
    cookie of a name. Raises BadToken."""
    bound = token.startswith(_BOUND)
    token = token.removeprefix(_BOUND)
    payload, _, signature = token.partition(".")
    if not signature or len(token) > MAX_TOKEN_LENGTH or not token.isascii():
        raise BadToken("there is no token" if not token else "the token is damaged")
    expected = _signature(strip_invisible(secret), payload, "bound token" if bound else "token")
    if not hmac.compare_digest(_text(expected), signature):
        raise BadToken("the token was not signed with this application's secret")
    try:
        unpacked = zlib.decompressobj().decompress(urlsafe_b64decode(payload + "=" * (-len(payload) % 4)), MAX_JSON)
        claims = msgspec.json.decode(unpacked, type=Claims)
    except (ValueError, zlib.error, msgspec.DecodeError) as error:
        raise BadToken("the token is damaged") from error
    if claims.expires < time.time():
        raise BadToken("the token has expired")
    if bound:
        name, value = binding_cookie(secret, claims.user, claims.session)
        if not hmac.compare_digest((cookie(name) or "").encode(errors="replace"), value.encode()):
            raise BadToken("the token is valid only together with the cookie of its login")
    return claims


def _signature(secret: str, payload: str, purpose: str = "token") -> bytes:
    return hmac.digest(f"postroom live {purpose}:{secret}".encode(), payload.encode(), hashlib.sha256)


def _text(data: bytes) -> str:
    return urlsafe_b64encode(data).rstrip(b"=").decode()
