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

from .route import Request, Response, plain
from .users import id_of, logged_in

if TYPE_CHECKING:
    from .live_server import MountedServer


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
        from .live_server import MountedServer

        current_setup = os.getpid(), extend.current(), extend.current().configuration.version
        with self._lock:
            started_for, server = self._running or (None, None)
            if server is None or started_for != current_setup or server.ended:
                if server is not None:
                    server.stop()
                server = MountedServer(self._secret(), extend.settings().live_origins)
                self._running = current_setup, server
        return server.answer(request)

    def _token(self, request: Request) -> Response:
        from postroom.live.grant import MEDIA_TYPE, Grant, cookie_path, from_another_host, parse_scope, with_scope
        from postroom.live.page import position, queue_names
        from postroom.live.token import COOKIE, LIFETIME

        try:
            scope = parse_scope(request.parameters().get("scope", ""))
        except PostroomError as error:
            return plain(400, str(error))
        url, transport = self._server_for(request)
        path = cookie_path(url)
        names = request.call(logged_in, request.user) and _call_for_list(request, with_scope(self._audiences, scope))
        if not names:
            deleted = [] if scope else [request.set_cookie(COOKIE, "", path, "Max-Age=0")]
            return plain(403, "You receive no live events.", *deleted)
        queues = queue_names(_call_for_list(request, self._queues))
        grant = Grant(self._secret(), request.call(id_of, request.user), names, queues, request.began)
        since = position()
        headers = [("Cache-Control", "no-store"), ("Postroom-Position", since)]
        for name, value in grant.cookies(shared=not scope).items():
            headers.append(request.set_cookie(name, value, path, f"Max-Age={LIFETIME:.0f}"))
        server = {"url": quote(url, "/:[]"), "transport": transport}
        # Release 0.3 answers with this text, and scripts compare all of it to notice a change of rights.
        rights = msgspec.json.encode({**server, "user": grant.user, "rights": grant.rights})
        if MEDIA_TYPE not in request.headers.get("accept", ""):
            return Response(200, [*headers, ("Content-Type", "application/json")], rights)
        origin = request.headers.get("origin", "")
        host = request.headers.get("host", "")
        options = grant.options(bound=not from_another_host(request.method, origin, host))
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
    from postroom.live.hub import script

    return Response(200, *script())


def _call_for_list(request: Request, function: Callable[[Any], Any]) -> list[Any]:
    """Calls ``function`` with the request's user, and returns its audiences or queues as a list. The function may
    also return a single one, or None."""
    result = request.call(function, request.user) or ()
    return request.call(list, result) if hasattr(result, "__iter__") and not isinstance(result, str) else [result]
