"""A grant is what one page or component may receive and publish. Django and mounted applications issue it alike."""

from collections.abc import Callable
from functools import partial
from typing import Any, Final
from urllib.parse import urlsplit

import msgspec
from msgspec import Struct

from postroom.base.system.annotations import signature
from postroom.errors import PostroomError
from postroom.extend import setting

from .page import rights
from .token import COOKIE, binding_cookie, issue

LEASE: Final = 300.0
"""Seconds for which a grant's tokens and cookies are valid. The application checks the user's rights at each renewal,
so this is the longest time by which a token can outlive them."""

MEDIA_TYPE: Final = "application/vnd.postroom.grant+json"
"""The type by which live.js tells a grant from another answer, such as a login page."""

MAX_SCOPE_LENGTH: Final = 1000

Scope = dict[str, str]
"""What a page says about itself, such as its room. The browser can change it."""


class Grant(Struct, frozen=True):
    """A user's rights, from which a page's token and cookies are made.

    ``since`` is the time before the user's rights were read, and ``login_lasts`` the seconds for which the login
    is valid from then on at most. The other fields are as for ``token.issue``."""

    secret: str
    user: str
    audiences: list[str]
    queues: list[str]
    since: float
    session: str = ""
    login_lasts: float = LEASE
    scope: Scope | None = None

    def __repr__(self) -> str:
        return f"<Grant for user {self.user!r}>"  # without the secret

    @property
    def rights(self) -> str:
        return rights(self.user, self.audiences, self.queues)

    @property
    def lease(self) -> float:
        return min(LEASE, self.login_lasts)

    def options(self, bound: bool = True) -> dict[str, object]:
        """Returns the options for live.js. A ``bound`` token is valid only together with one of ``cookies``."""
        return {"user": self.user, "rights": self.rights, "token": self._token(bound=bound), "lease": self.lease}

    def cookies(self, shared: bool = True) -> dict[str, str]:
        """Returns the HttpOnly cookies to set. ``shared`` includes the token for the whole browser, which is used by
        clients that send none of their own."""
        name, value = binding_cookie(self.secret, self.user, self.session)
        cookies = {COOKIE: self._token(bound=False)} if shared else {}
        return {**cookies, name: value}

    def _token(self, *, bound: bool) -> str:
        return issue(
            self.secret,
            self.user,
            self.audiences,
            lifetime=self.lease,
            since=self.since,
            publish=self.queues,
            session=self.session,
            bound=bound,
            scope=self.scope,
        )


def cookie_path(url: str) -> str:
    """Returns the path in a live server's address."""
    return "/" + url.rpartition("//")[2].partition("/")[2]


def from_another_host(method: str, origin: str, host: str) -> bool:
    """Returns whether an allowed page on another host asks for a token. Browsers may withhold cookies from it, so its
    token cannot be bound to one. A script on our own origin cannot pretend this: its GET has no Origin header."""
    allowed = method == "GET" and origin in setting("live_origins")
    return allowed and urlsplit(origin).hostname != urlsplit(f"//{host}").hostname


def parse_scope(text: str) -> Scope:
    """Returns the scope in this JSON, which may be empty. Raises PostroomError."""
    if len(text) > MAX_SCOPE_LENGTH:
        raise PostroomError(f"the scope of a live page has more than {MAX_SCOPE_LENGTH:,} characters: use ids in it")
    try:
        return msgspec.json.decode(text or "{}", type=Scope)
    except msgspec.DecodeError as error:
        raise PostroomError(f"the scope of a live page must be a JSON object of strings: {error}") from None


def with_scope(audiences: Callable[..., Any], scope: Scope) -> Callable[[Any], Any]:
    """Returns the application's function as a function of its first argument. It is given ``scope`` if it requires a
    second argument, or has a further parameter of that name."""
    try:
        parameters = list(signature(audiences).parameters.values())[1:]
    except ValueError:  # some built-in functions have no signature
        return audiences
    for parameter in parameters:
        if parameter.default is parameter.empty and parameter.kind in (
            parameter.POSITIONAL_ONLY,
            parameter.POSITIONAL_OR_KEYWORD,
        ):
            return lambda first: audiences(first, scope)
        if parameter.name == "scope":
            return partial(audiences, scope=scope)
    return audiences
