"""Mounted live events: gives the application's users their tokens, and starts a server at the first request."""

import os
from collections.abc import Callable
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

import msgspec

from postroom import extend
from postroom.base.settings import PARSERS
from postroom.base.system.threads import in_background, new_lock, patched_by_gevent
from postroom.errors import PostroomError, SettingsError
lazy from postroom.live.grant import LEASE, MEDIA_TYPE, Grant, cookie_path, from_another_host, parse_scope, with_scope
lazy from postroom.live.hub import script
lazy from postroom.live.page import position, queue_names
lazy from postroom.live.send import audiences_with_ids
lazy from postroom.live.token import COOKIE, HEADER, BadToken, check, choose_token, own_audience
lazy from postroom.live.users import UserFields

from .route import Request, Response, plain
from .users import id_of, logged_in
lazy from .live_server import MountedServer

if TYPE_CHECKING:
    from postroom.live.grant import Scope
    from postroom.live.token import Claims


class Live:
    """Answers the requests for mounted live events. The arguments are those of ``mount_live``."""

    def __init__(
        self, audiences: Callable[..., Any], queues: Callable[[Any], Any] | None, secret: str | None
    ) -> None:
        if secret is not None:
            PARSERS["live_secret"](secret, "the argument secret of mount_live")
        self._audiences = audiences
        self._queues = queues or (lambda _: ())
        self._given_secret = secret
        self._lock = new_lock()
        self._running: tuple[object, MountedServer] | None = None

    def token(self, request: Request) -> Future[Response]:
        """Returns a future for the response with a page's grant, which tells live.js how to connect. A user who is
        not logged in or has no audiences gets status 403."""
        return in_background(lambda: self._token(request), "postroom-live-token")

    def answer(self, request: Request) -> Future[Response]:
        """Returns a future for the response: the script live.js, or the answer of this process's live server. Starts
        a server if none runs, and a new one after a fork or a change of the settings or the runtime. Raises
        SettingsError under gevent, or without a secret."""
        if request.path == "/live.js":
            return in_background(_script)
        if patched_by_gevent():
            raise SettingsError(
                "live events need an event loop of asyncio, which cannot run beside gevent: run postroom live, and "
                "give its address as the setting live_url"
            )
        current_setup = os.getpid(), extend.current(), extend.current().configuration.version
        with self._lock:
            started_for, server = self._running or (None, None)
            if server is None or started_for != current_setup or server.ended:
                if server is not None:
                    server.stop()
                server = MountedServer(self._secret(), extend.settings().live_origins)
                self._running = current_setup, server
        return server.answer(request)

    def needs_user(self, request: Request) -> bool:
        """Returns whether the request uses a token that is valid only as long as ``is_still_granted`` holds."""
        claims = None if request.path in ("/live.js", "/health") else self._claims(request)
        return claims is not None and claims.scope is not None

    def is_still_granted(self, request: Request) -> bool:
        """Returns whether the request's user is that of its token, and still has all the token's rights."""
        claims = self._claims(request)
        if claims is None or request.call(UserFields(request.user).id) != claims.user:
            return False
        grant = self._grant(request, claims.scope or {})
        if grant is None:
            return False
        audiences = {*grant.audiences, own_audience(grant.user)}
        return audiences.issuperset(claims.audiences) and set(grant.queues).issuperset(claims.queues)

    def _claims(self, request: Request) -> Claims | None:
        """Returns the claims of the request's token, or None if it has no valid one, which the server then says."""
        page_token = request.headers.get(HEADER.lower(), "")
        token = choose_token(page_token, request.headers.get("authorization", ""), request.cookie)
        try:
            return check(self._secret(), token, request.cookie)
        except BadToken:
            return None

    def _grant(self, request: Request, scope: Scope) -> Grant | None:
        """Returns what the user may do in this scope, or None if the user is not logged in or has no audience."""
        if not request.call(logged_in, request.user):
            return None
        names = audiences_with_ids(_call_for_list(request, with_scope(self._audiences, scope)))
        if not names:
            return None
        queues = queue_names(_call_for_list(request, self._queues))
        user_id = request.call(id_of, request.user)
        checked_scope = scope if _repeats_login(request) else None
        return Grant(self._secret(), user_id, names, queues, request.began, scope=checked_scope)

    def _token(self, request: Request) -> Response:
        try:
            scope = parse_scope(request.parameters().get("scope", ""))
        except PostroomError as error:
            return plain(400, str(error))
        url, transport = self._server_for(request)
        path = cookie_path(url)
        grant = self._grant(request, scope)
        if grant is None:
            deleted = [] if scope else [request.set_cookie(COOKIE, "", path, "Max-Age=0")]
            return plain(403, "You receive no live events.", *deleted)
        since = position()
        headers = [("Cache-Control", "no-store")]
        for name, value in grant.cookies(shared=not scope).items():
            headers.append(request.set_cookie(name, value, path, f"Max-Age={LEASE:.0f}"))
        server = {"url": quote(url, "/:[]"), "transport": transport}
        # live.js compares all of this text with that of the previous answer, to notice a change of rights.
        rights = msgspec.json.encode({**server, "user": grant.user, "rights": grant.rights})
        options = grant.options(bound=not _is_from_another_host(request))
        body = msgspec.json.encode({**server, **options, "rights": rights.decode(), "since": since})
        return Response(200, [*headers, ("Content-Type", MEDIA_TYPE)], body)

    def _server_for(self, request: Request) -> tuple[str, str]:
        """Returns the URL and the transport with which the browser connects: a WebSocket if the setting ``live_url``
        names another server, or else this mount, with polls under WSGI and server-sent events under ASGI."""
        settings = extend.settings()
        here = f"{request.base}/"
        if settings.sources["live_url"] != "default" and settings.live_url != here:
            return settings.live_url, "websocket"
        return here, "poll" if request.wait_for is None else "stream"

    def _secret(self) -> str:
        secret = extend.settings().live_secret or self._given_secret
        if secret is None:
            raise SettingsError("live events need a secret that signs the tokens: write mount_live(…, secret=…)")
        return secret


def _script() -> Response:
    return Response(200, *script())


def _repeats_login(request: Request) -> bool:
    """Returns whether the client's later requests will carry its login too. Browsers repeat cookies by themselves,
    and live.js says that it repeats its headers. But an ``EventSource`` cannot send a bearer token, and a page on
    another host may have no cookies."""
    if "repeats_headers" in request.parameters():
        return True
    if request.headers.get("authorization", "").lower().startswith("bearer "):
        return False
    return bool(request.headers.get("cookie")) or not _is_from_another_host(request)


def _is_from_another_host(request: Request) -> bool:
    return from_another_host(request.method, request.headers.get("origin", ""), request.headers.get("host", ""))


def _call_for_list(request: Request, function: Callable[[Any], Any]) -> list[Any]:
    """Calls ``function`` with the request's user, and returns its audiences or queues as a list. The function may
    also return a single one, or None."""
    result = request.call(function, request.user) or ()
    return request.call(list, result) if hasattr(result, "__iter__") and not isinstance(result, str) else [result]
