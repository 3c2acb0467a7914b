"""Live events on Django's pages: the middleware, and what the template tag ``{% live_events %}`` writes.

The middleware takes the stream's position before a view reads the database. The tag puts it into the page, and asks
the functions of the settings LIVE_AUDIENCES and LIVE_QUEUES what the user may receive and where the user may publish;
the middleware then sets the cookie with the token."""

import logging
import secrets
import time
from collections.abc import Callable, Iterable
from typing import Any

from asgiref.sync import sync_to_async
from django.conf import settings as django_settings
from django.contrib.auth.signals import user_logged_in, user_logged_out
from django.db import DatabaseError, transaction
from django.http import HttpRequest, HttpResponse
from django.urls import get_script_prefix
from django.utils.deprecation import MiddlewareMixin
from django.utils.module_loading import import_string

from postroom.errors import PostroomError, SettingsError
from postroom.extend import Queue, settings
from postroom.live.page import position, queue_names, rights, token
from postroom.live.send import revoke, revoke_session
from postroom.live.token import COOKIE, LIFETIME

from . import event_progress

TOKEN_PATH = "/postroom-live-token"  # noqa: S105 - an address
"""Answered by the middleware: an open page fetches a new cookie here when its token has expired."""

SESSION = "postroom_live"
"""The session's entry that identifies it for live events. Django's session key may change during a login."""

log = logging.getLogger("postroom")


class live_events(MiddlewareMixin):  # noqa: N801 - named in MIDDLEWARE
    """The middleware for live events. It must come after AuthenticationMiddleware."""

    async def __acall__(self, request: HttpRequest) -> HttpResponse:
        """Handles an async request as ``MiddlewareMixin`` does, but calls ``process_response`` without a switch to a
        thread, because it never blocks."""
        response = await sync_to_async(self.process_request)(request) or await self.get_response(request)  # type: ignore[misc]
        return self.process_response(request, response)

    def process_request(self, request: HttpRequest) -> HttpResponse | None:
        """Records the stream's position, and serves the URLs for tokens and for progress."""
        request.live_since = time.time()  # type: ignore[attr-defined]
        if request.path_info == TOKEN_PATH:
            allowed = new_token(request)
            headers = {"Cache-Control": "no-store", "Content-Type": "text/plain"}
            return HttpResponse(allowed, status=200 if allowed else 403, headers=headers)
        if request.path_info == event_progress.PATH:
            return event_progress.answer(request, user_of(request))
        if settings().live_audiences is not None:
            request.live_position = position()  # type: ignore[attr-defined]
        return None

    def process_response(self, request: HttpRequest, response: HttpResponse) -> HttpResponse:
        """Sets or deletes the cookie with the token."""
        fresh = getattr(request, "live_token", None)
        path = "/" + live_url().partition("/")[2]
        if fresh is not None:
            response.set_cookie(
                COOKIE,
                fresh,
                max_age=int(LIFETIME),
                path=path,
                domain=django_settings.SESSION_COOKIE_DOMAIN,
                secure=request.is_secure(),
                httponly=True,
                samesite="Lax",
            )
        elif getattr(request, "live_logout", False):
            response.delete_cookie(COOKIE, path=path, domain=django_settings.SESSION_COOKIE_DOMAIN)
        return response


def live_url() -> str:
    """Returns the setting LIVE_URL. A relative URL, such as ``live/``, is resolved against the site's prefix."""
    url = settings().live_url
    return url if url.startswith(("/", ":")) or "://" in url else f"{get_script_prefix()}{url}"


def new_token(request: HttpRequest) -> str:
    """Stores a new token on the request, for the middleware's cookie, and returns a hash of the user's rights, so
    that a page notices a change. If the user has no audience, has the cookie deleted and returns an empty string.
    Raises PostroomError."""
    names = list(audiences()(request))
    if not names:
        request.live_logout = True  # type: ignore[attr-defined]
        return ""
    user = user_of(request)
    publish = queue_names(queues()(request)) if user else []
    since = getattr(request, "live_since", None)  # not now: rights may have changed since they were read
    request.live_token = token(user, names, since, publish, session_of(request))  # type: ignore[attr-defined]
    return rights(user, names, publish)


def user_of(request: HttpRequest) -> str:
    """Returns the user's id; empty for an anonymous user."""
    user = getattr(request, "user", None)
    return str(user.pk) if user is not None and user.is_authenticated else ""


def session_of(request: HttpRequest) -> str:
    """Returns the id of the session for live events; empty if there is none."""
    session = getattr(request, "session", None)
    return "" if session is None else str(session.get(SESSION, ""))


def audiences() -> Callable[[HttpRequest], Iterable[str]]:
    """Returns the function that the setting LIVE_AUDIENCES names. Raises SettingsError."""
    if settings().live_audiences is None:
        raise SettingsError(
            'set LIVE_AUDIENCES in POSTROOM, such as "shop.live.audiences": a function that gets the request and'
            " returns the names of the audiences that its user may listen to"
        )
    return _function("live_audiences")


def queues() -> Callable[[HttpRequest], Iterable[Queue[Any] | str]]:
    """Returns the function that LIVE_QUEUES names. By default browsers may publish nowhere. Raises SettingsError."""
    return (lambda _: ()) if settings().live_queues is None else _function("live_queues")


def _function(setting: str) -> Callable[[HttpRequest], Iterable[Any]]:
    """Imports the function that this setting names. Raises SettingsError."""
    path = getattr(settings(), setting)
    try:
        return import_string(path)  # type: ignore[no-any-return]
    except (ImportError, ValueError) as error:
        raise SettingsError(f"{setting.upper()} is {path!r}, which cannot be imported: {error}") from error


def _log_in(sender: object, request: HttpRequest | None, **_: object) -> None:
    if request is not None and hasattr(request, "session") and settings().live_audiences is not None:
        request.session.setdefault(SESSION, secrets.token_urlsafe(9))  # it may log in a second time


def _log_out(sender: object, request: HttpRequest | None, user: Any, **_: object) -> None:
    """Revokes this session's tokens and has the cookie deleted, which disconnects the browser's other tabs but not
    the user's other devices. If the session has no id for live events, revokes all of the user's tokens. A
    PostroomError or DatabaseError is only logged."""
    if request is None or user is None or settings().live_audiences is None:
        return
    request.live_logout = True  # type: ignore[attr-defined]
    try:
        with transaction.atomic():  # so that it waits in the outbox while the broker is away
            session = session_of(request)
            if session:
                revoke_session(user.pk, session)
            else:  # it is older than this application's live events
                revoke(user.pk)
    except (PostroomError, DatabaseError) as error:  # not a reason to stay logged in
        log.warning("user %s logged out, but may receive live events until the token expires: %s", user.pk, error)


user_logged_in.connect(_log_in, dispatch_uid="postroom.live")
user_logged_out.connect(_log_out, dispatch_uid="postroom.live")
