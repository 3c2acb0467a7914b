"""``postroom dashboard``: the dashboard, mounted in an application that has nothing but a token as its login."""

import hmac
import secrets
import socket
from collections.abc import Iterable
from socketserver import ThreadingMixIn
from typing import Any, Final
from urllib.parse import parse_qsl, quote
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

from . import mount_dashboard
from .route import cookie_in

COOKIE: Final = "postroom_dashboard"
USER: Final = {"name": "somebody with the token", "is_superuser": True}
IDLE_TIMEOUT: Final = 30.0
"""Seconds after which an idle connection is closed."""


def application() -> tuple[WSGIApplication, str]:
    """Returns a WSGI application that serves the dashboard, and the new token that logs in to it. A browser sends the
    token first in the URL and then in a cookie. Raises PostroomError if Django is not installed."""
    token = secrets.token_urlsafe(24)

    def cookie(environ: WSGIEnvironment) -> str:
        return f"{COOKIE}_{environ['SERVER_PORT']}"  # browsers send the cookies of one port to the others too

    def user(environ: WSGIEnvironment) -> object:
        if hmac.compare_digest(dict(parse_qsl(environ["QUERY_STRING"])).get("token", "").encode(), token.encode()):
            return log_in
        given = cookie_in(environ.get("HTTP_COOKIE", ""), cookie(environ))
        return USER if hmac.compare_digest(given.encode(), token.encode()) else refuse

    def log_in(environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        value = f"{cookie(environ)}={token}; Path=/; HttpOnly; SameSite=Strict"
        page = quote("/" + environ["PATH_INFO"].lstrip("/"), encoding="latin-1")
        start_response("302 Found", [("Location", page), ("Set-Cookie", value)])
        return []

    def refuse(environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        start_response("403 Forbidden", [("Content-Type", "text/plain")])
        return [b"Open the address that postroom dashboard has printed. It has the token that you need.\n"]

    return mount_dashboard(refuse, "/", user=user), token


def server(app: WSGIApplication, host: str, port: int) -> WSGIServer:
    """Returns a server on which to call ``serve_forever``. Raises OSError if it cannot listen at this address."""

    class DashboardServer(ThreadingMixIn, WSGIServer):
        address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        daemon_threads = True
        request_queue_size = 64

    listening = DashboardServer((host, port), SilentRequestHandler)
    listening.set_app(app)
    return listening


class SilentRequestHandler(WSGIRequestHandler):
    """Logs nothing, because a URL may contain the token."""

    timeout = IDLE_TIMEOUT

    def log_message(self, format: str, *arguments: Any) -> None:
        return
