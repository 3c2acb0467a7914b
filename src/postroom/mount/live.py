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
from postroom.errors import SettingsError

from .route import Request, Response, plain
from .users import id_of, logged_in

if TYPE_CHECKING:
    from .live_server import MountedServer


class Live:
    """The arguments are those of ``mount_live``."""

    def __init__(
        self, audiences: Callable[[Any], Any], queues: Callable[[Any], Any] | None, secret: str | None
    ) -> None:
        if secret is not None:
            PARSERS["live_secret"](secret, "the argument secret of mount_live")
        self._audiences = audiences
        self._queues = queues or (lambda _: ())
        self._given_secret = secret
        self._lock = new_lock()
        self._running: tuple[object, MountedServer] | None = None

    def token(self, request: Request) -> Future[Response]:
        """Returns a future for the response that sets the cookie with the user's token, and tells ``join`` of live.js
        how to connect. A user who is not logged in or has no audiences gets status 403, and the cookie is deleted."""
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

        wanted = os.getpid(), extend.current(), extend.current().configuration.version
        with self._lock:
            started_for, server = self._running or (None, None)
            if server is None or started_for != wanted or server.ended:
                if server is not None:
                    server.stop()
                server = MountedServer(self._secret(), extend.settings().live_origins)
                self._running = wanted, server
        return server.answer(request)

    def _token(self, request: Request) -> Response:
        from postroom.live.page import position, queue_names, rights
        from postroom.live.token import COOKIE, LIFETIME, issue

        url, transport = self._server_for(request)
        path = "/" + url.rpartition("//")[2].partition("/")[2]
        names = request.call(logged_in, request.user) and _listed(request, self._audiences)
        if not names:
            return plain(403, "You receive no live events.", request.set_cookie(COOKIE, "", path, "Max-Age=0"))
        user, queues = request.call(id_of, request.user), queue_names(_listed(request, self._queues))
        token = issue(self._secret(), user, names, since=request.began, publish=queues)
        options = {"url": quote(url, "/:[]"), "transport": transport, "user": user}
        headers = [
            ("Content-Type", "application/json"),
            ("Cache-Control", "no-store"),
            ("Postroom-Position", position()),  # the body changes only with the user's rights
            request.set_cookie(COOKIE, token, path, f"Max-Age={LIFETIME:.0f}"),
        ]
        return Response(200, headers, msgspec.json.encode({**options, "rights": rights(user, names, queues)}))

    def _server_for(self, request: Request) -> tuple[str, str]:
        """Returns the URL and the transport with which the browser connects: a WebSocket if the setting ``live_url``
        names another server, or else this mount, with polls under WSGI and server-sent events under ASGI."""
        settings, here = extend.settings(), f"{request.base}/"
        if settings.sources["live_url"] != "default" and settings.live_url != here:
            return settings.live_url, "websocket"
        return here, "poll" if request.wait_for is None else "stream"

    def _secret(self) -> str:
        secret = extend.settings().live_secret or self._given_secret
        if secret is None:
            raise SettingsError("live events need a secret that signs the tokens: write mount_live(…, secret=…)")
        return secret


def _script() -> Response:
    from postroom.live.hub import MODULE, MODULE_HEADERS

    headers = {"Content-Type": "text/javascript; charset=utf-8", **MODULE_HEADERS}
    return Response(200, list(headers.items()), MODULE.read_bytes())


def _listed(request: Request, function: Callable[[Any], Any]) -> list[Any]:
    """Calls ``function`` with the request's user, and returns its audiences or queues as a list. The function may
    also return a single one, or None."""
    found = request.call(function, request.user) or ()
    return request.call(list, found) if hasattr(found, "__iter__") and not isinstance(found, str) else [found]
