"""What a mounted part and a web framework exchange, in terms that belong to no framework."""

import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from concurrent.futures import Future
from contextvars import Context
from typing import Any, Final
from urllib.parse import parse_qsl, quote

from msgspec import Struct

from postroom.errors import PostroomError

METHODS: Final = ["GET", "HEAD", "POST"]
MAX_BODY: Final = 500_000
"""Bytes of a request's body that are accepted. The largest is a dead letter's edited payload."""


class Request(Struct):
    """An HTTP request, with the user who sent it.

    Attributes:
        base: The path at which browsers find the mounted part, without a slash at its end.
        path: The rest of the path, which is empty or begins with a slash.
        headers: The headers, with names in lower case.
        body: The body. If it is longer than ``MAX_BODY``, it may be incomplete.
        context: The context variables of the application's request.
        began: The time before ``user`` was read.
        wait_for: Runs a coroutine on the application's event loop and returns its result. It is None under WSGI.
    """

    method: str
    base: str
    path: str
    query: str
    headers: Mapping[str, str]
    secure: bool
    body: bytes
    context: Context
    began: float
    user: Any
    wait_for: Callable[[Awaitable[Any]], Any] | None = None

    def call(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Calls a function of the application in its request's context, and returns the result. An awaitable result
        is awaited on the application's loop, or raises PostroomError under WSGI. Call it from any thread but the
        event loop's."""
        result = self.context.run(function, *arguments)
        if not inspect.isawaitable(result):
            return result
        if self.wait_for is None:
            raise PostroomError(f"{function!r} is async, which needs an ASGI application: make it synchronous")
        return self.context.run(self.wait_for, result)

    def parameters(self) -> dict[str, str]:
        return dict(parse_qsl(self.query, keep_blank_values=True))

    def cookie(self, name: str) -> str:
        return cookie_in(self.headers.get("cookie", ""), name)

    def set_cookie(self, name: str, value: str, path: str, *attributes: str) -> tuple[str, str]:
        """Returns the header that sets a cookie which scripts cannot read."""
        secure = self.secure or self.headers.get("x-forwarded-proto") == "https"
        parts = [f"{name}={value}", f"Path={quote(path)}", "HttpOnly", "SameSite=Lax", *attributes]
        return "Set-Cookie", "; ".join([*parts, "Secure"] if secure else parts)


class Response(Struct):
    """An HTTP response. ``stream`` is sent after ``body``, and is possible only under ASGI."""

    status: int
    headers: list[tuple[str, str]]
    body: bytes = b""
    stream: AsyncIterator[bytes] | None = None


class Guard(Struct, frozen=True):
    """Checks the user of only some requests. If it ``applies`` to a request, the application's function ``user`` is
    called, and ``admits`` gets the request with the result. ``admits`` may block, and ``applies`` does not."""

    user: Callable[..., Any]
    applies: Callable[[Request], bool]
    admits: Callable[[Request], bool]

    def refusal(self) -> Response:
        """Returns the response at which live.js asks for a new token. A redirect to a login would confuse it."""
        return plain(410, "The login or the rights of this token have ended.")


class HttpRoute(Struct, frozen=True):
    """Answers the requests for ``path`` below ``prefix``, or for all paths there if that is None. ``answer`` does not
    block: the work is done on another thread. ``user`` is the application's function, if the route needs a login."""

    prefix: str
    path: str | None
    answer: Callable[[Request], Future[Response]]
    user: Callable[..., Any] | None
    guard: Guard | None = None


def plain(status: int, text: str, *headers: tuple[str, str]) -> Response:
    """Returns a plain-text response that must not be cached, with these further ``headers``."""
    text_headers = [("Content-Type", "text/plain; charset=utf-8"), ("Cache-Control", "no-store")]
    return Response(status, [*text_headers, ("X-Content-Type-Options", "nosniff"), *headers], f"{text}\n".encode())


def cookie_in(header: str, name: str) -> str:
    """Returns a cookie's value, or an empty string. ``http.cookies`` gives up at any cookie that it dislikes."""
    pairs = (cookie.strip().partition("=") for cookie in header.split(";"))
    return next((value for key, _, value in pairs if key == name), "")
