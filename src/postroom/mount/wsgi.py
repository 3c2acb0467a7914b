"""Adds routes in front of a WSGI application."""

import time
from collections.abc import Callable, Iterable, Sequence
from contextvars import copy_context
from http import HTTPStatus
from typing import Any
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

from msgspec.structs import replace

from .route import MAX_BODY, METHODS, HttpRoute, Request, Response, plain


def add_to_wsgi(app: WSGIApplication, routes: Sequence[HttpRoute]) -> WSGIApplication:
    """Returns a WSGI application that serves these routes, and passes all other requests to ``app``. If a route's
    ``user`` returns a WSGI application, such as a response of Werkzeug or WebOb, that answers the request."""

    def both(environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        path = _text(environ.get("PATH_INFO", ""))
        route = next((candidate for candidate in routes if _matches(candidate, path)), None)
        if route is None:
            return app(environ, start_response)
        began = time.time()
        user = route.user(environ) if route.user else None
        if callable(user):
            return user(environ, start_response)  # type: ignore[no-any-return]
        if environ["REQUEST_METHOD"] in METHODS:
            response = answer(route, environ, began, user, _body(environ), lambda function: function(environ))
        else:
            response = plain(405, "This method is not allowed.", ("Allow", ", ".join(METHODS)))
        status = f"{response.status} {HTTPStatus(response.status).phrase}"
        start_response(status, [*response.headers, ("Content-Length", str(len(response.body)))])
        return [] if environ["REQUEST_METHOD"] == "HEAD" else [response.body]

    return both


def answer(
    route: HttpRoute, environ: WSGIEnvironment, began: float, user: Any, body: bytes, read_user: Callable[[Any], Any]
) -> Response:
    """Passes a WSGI request to the route, and waits for and returns its response. ``began`` is the time before
    ``user`` was read. ``read_user`` calls the application's function for the route's guard."""
    request = Request(
        method=environ["REQUEST_METHOD"],
        base=_text(environ.get("SCRIPT_NAME", "")).rstrip("/") + route.prefix,
        path=_text(environ.get("PATH_INFO", "")).removeprefix(route.prefix),
        query=_text(environ.get("QUERY_STRING", "")),
        headers={
            name.removeprefix("HTTP_").lower().replace("_", "-"): value
            for name, value in environ.items()
            if name.startswith("HTTP_")
        },
        secure=environ.get("wsgi.url_scheme") == "https",
        body=body,
        context=copy_context(),
        began=began,
        user=user,
    )
    guard = route.guard
    if guard is not None and guard.applies(request):
        request = replace(request, user=read_user(guard.user), context=copy_context())
        if not guard.admits(request):
            return guard.refusal()
    return route.answer(request).result()


def _matches(route: HttpRoute, path: str) -> bool:
    return path == f"{route.prefix}/{route.path}" if route.path else f"{path}/".startswith(f"{route.prefix}/")


def _body(environ: WSGIEnvironment) -> bytes:
    length = environ.get("CONTENT_LENGTH", "")
    return environ["wsgi.input"].read(min(int(length), MAX_BODY + 1)) if length.isdecimal() else b""


def _text(value: str) -> str:
    """Decodes a part of the URL, whose bytes WSGI has read as Latin-1."""
    return value.encode("latin-1").decode(errors="replace")
