"""Live events on Django's pages: the middleware, and what the template tag ``{% live_events %}`` writes.

The middleware takes the stream's position before a view reads the database. The tag puts it into the page, and asks
the functions of the settings LIVE_AUDIENCES and LIVE_QUEUES what the user may receive and where the user may publish;
the page gets a token of its own, and the middleware sets the cookies."""

import secrets
import time
from collections.abc import Callable, Iterable
from typing import Any

import msgspec
from asgiref.sync import sync_to_async
from django.conf import settings as django_settings
from django.contrib.auth import SESSION_KEY
from django.http import HttpRequest, HttpResponse, JsonResponse
from django.urls import get_script_prefix
from django.utils.cache import patch_cache_control
from django.utils.crypto import salted_hmac
from django.utils.deprecation import MiddlewareMixin
from django.utils.module_loading import import_string

from postroom.errors import PostroomError, SettingsError
from postroom.extend import Queue, setting
from postroom.live.grant import (
    LEASE,
    MEDIA_TYPE,
    Grant,
    Scope,
    cookie_path,
    from_another_host,
    parse_scope,
    with_scope,
)
from postroom.live.page import position, queue_names, signing_secret
from postroom.live.send import audiences_with_ids
from postroom.live.token import COOKIE

from . import event_progress, scripts
from .live_logins import SESSION, revoke_on_flush

TOKEN_PATH = "/postroom-live-token"  # noqa: S105 - an address
"""Answered by the middleware: an open page renews its token here."""


class live_events(MiddlewareMixin):  # noqa: N801 - named in MIDDLEWARE
    """The middleware for live events. It must come after AuthenticationMiddleware."""

    async def __acall__(self, request: HttpRequest) -> HttpResponse:
        """Handles an async request as ``MiddlewareMixin`` does, but calls ``process_response`` without a switch to a
        thread, because it never blocks."""
        response = await sync_to_async(self.process_request)(request) or await self.get_response(request)  # type: ignore[misc]
        return self.process_response(request, response)

    def process_request(self, request: HttpRequest) -> HttpResponse | None:
        """Records the stream's position, and serves the URLs for tokens, progress and scripts."""
        request.live_since = time.time()  # type: ignore[attr-defined]
        if request.path_info == TOKEN_PATH:
            return token_response(request)
        if request.path_info == event_progress.PATH:
            return event_progress.answer(request, user_of(request))
        if request.path_info.startswith(scripts.PATH):
            return scripts.serve(request, request.path_info.removeprefix(scripts.PATH))
        if setting("live_audiences") is not None:
            request.live_position = position()  # type: ignore[attr-defined]
            if hasattr(request, "session"):
                revoke_on_flush(request.session)
        return None

    def process_response(self, request: HttpRequest, response: HttpResponse) -> HttpResponse:
        """Sets the cookies for a page with the tag, or deletes the browser's token after a logout."""
        if cookies := getattr(request, "live_cookies", None):
            _set_cookies(request, response, cookies)
            patch_cache_control(response, private=True)
        elif getattr(request, "live_logout", False):
            _delete_cookie(response)
        return response


def token_response(request: HttpRequest) -> HttpResponse:
    """Answers a request of live.js for a token, with status 403 if ``request.user`` has no audience. Return it from a
    view of your own if the view authenticates the user, as in Django REST framework.

    Args:
        request: The view's request.
    """
    text_headers = {"Cache-Control": "no-store", "Content-Type": "text/plain"}
    try:
        scope = parse_scope(request.GET.get("scope", ""))
    except PostroomError as error:
        return HttpResponse(str(error), status=400, headers=text_headers)
    grant = _grant(request, scope)
    _leave_session_alone(request)
    if grant is None:
        response = HttpResponse(status=403, headers=text_headers)
        if not scope:
            _delete_cookie(response)
        return response
    bound = not from_another_host(request.method or "", request.headers.get("Origin", ""), request.get_host())
    options = {**grant.options(bound=bound), "url": live_url(), "since": position()}
    response = JsonResponse(options, content_type=MEDIA_TYPE, headers={"Cache-Control": "no-store"})
    _set_cookies(request, response, grant.cookies(shared=not scope))
    return response


def page_options(request: Any, scope: Scope) -> dict[str, object] | None:
    """Returns the options with which live.js connects a page, and has the middleware set the cookies. Returns None if
    the user has no audience in this scope. Raises PostroomError."""
    encoded = msgspec.json.encode(scope).decode()
    grant = _grant(request, parse_scope(encoded))  # a scope that a renewal would refuse fails now
    if grant is None:
        if not scope:
            request.live_logout = True
        return None
    request.live_cookies = grant.cookies()
    return {
        **grant.options(),
        "url": live_url(),
        "since": request.live_position,
        "renew": get_script_prefix().rstrip("/") + TOKEN_PATH,
        "scope": scope,
        "method": request.method,
    }


def live_url() -> str:
    """Returns the setting LIVE_URL. A relative URL, such as ``live/``, is resolved against the site's prefix."""
    url: str = setting("live_url")
    return url if url.startswith(("/", ":")) or "://" in url else f"{get_script_prefix()}{url}"


def _grant(request: HttpRequest, scope: Scope) -> Grant | None:
    """Returns what the user may do in this scope, or None if the user has no audience. Raises PostroomError."""
    since = getattr(request, "live_since", time.time())  # rights may have changed since the request began
    names = audiences_with_ids(with_scope(audiences(), scope)(request))
    if not names:
        return None
    user = user_of(request)
    publish = queue_names(queues()(request)) if user else []
    session = getattr(request, "session", None)
    if session is None:
        return Grant(signing_secret(), user, names, publish, since)
    name = session.get(SESSION, "") if user else _anonymous_name(session)
    lifetime = session.get_expiry_age() if str(session.get(SESSION_KEY)) == user else LEASE
    return Grant(signing_secret(), user, names, publish, since, name, lifetime)


def _anonymous_name(session: Any) -> str:
    """Returns a name for an anonymous visitor's session, without creating a session. The token is bound to it, so
    that it is useless to another visitor who gets the page from a cache."""
    if session.is_empty():
        return ""
    key = session.session_key or secrets.token_urlsafe()  # a new session gets its key only with the response
    return salted_hmac("postroom.live", key, algorithm="sha256").hexdigest()[:16]


def _leave_session_alone(request: Any) -> None:
    """Keeps SessionMiddleware from treating a renewal as a visit. It would prolong the session, so that an open page
    is never logged out. It would also delete the cookie of a session that has ended, although a concurrent login or
    change of password may just have replaced that cookie."""
    request.COOKIES.pop(django_settings.SESSION_COOKIE_NAME, None)
    if django_settings.SESSION_SAVE_EVERY_REQUEST and hasattr(request, "session") and not request.session.modified:
        request.session.save = lambda must_create=False: None


def _set_cookies(request: HttpRequest, response: HttpResponse, cookies: dict[str, str]) -> None:
    for name, value in cookies.items():
        response.set_cookie(
            name,
            value,
            max_age=int(LEASE),
            path=cookie_path(live_url()),
            domain=django_settings.SESSION_COOKIE_DOMAIN,
            secure=request.is_secure(),
            httponly=True,
            samesite="Lax",
        )


def _delete_cookie(response: HttpResponse) -> None:
    response.delete_cookie(COOKIE, path=cookie_path(live_url()), domain=django_settings.SESSION_COOKIE_DOMAIN)


def user_of(request: HttpRequest) -> str:
    """Returns the user's id; empty for an anonymous user."""
    user = getattr(request, "user", None)
    return str(user.pk) if user is not None and user.is_authenticated else ""


def audiences() -> Callable[..., Iterable[str]]:
    """Returns the function that the setting LIVE_AUDIENCES names. Raises SettingsError."""
    if setting("live_audiences") is None:
        raise SettingsError(
            'set LIVE_AUDIENCES in POSTROOM, such as "shop.live.audiences": a function that gets the request and'
            " returns the names of the audiences that its user may listen to"
        )
    return _function("live_audiences")


def queues() -> Callable[[HttpRequest], Iterable[Queue[Any] | str]]:
    """Returns the function that LIVE_QUEUES names. By default browsers may publish nowhere. Raises SettingsError."""
    return (lambda _: ()) if setting("live_queues") is None else _function("live_queues")


def _function(name: str) -> Callable[[HttpRequest], Iterable[Any]]:
    """Imports the function that this setting names. Raises SettingsError."""
    path = setting(name)
    try:
        return import_string(path)  # type: ignore[no-any-return]
    except (ImportError, ValueError) as error:
        raise SettingsError(f"{name.upper()} is {path!r}, which cannot be imported: {error}") from error
