"""Adds routes to an application of FastAPI or Starlette, or in front of any other ASGI application."""

import asyncio
import inspect
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import suppress
from contextvars import copy_context
from typing import Any, Final

from msgspec.structs import replace
from starlette import requests, responses
from starlette.applications import Starlette
from starlette.concurrency import run_in_threadpool
from starlette.exceptions import HTTPException
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from postroom.base.system.libraries import imported

from .route import MAX_BODY, METHODS, Guard, HttpRoute, Request, Response

SLOWEST_READ: Final = 20.0
"""Seconds in which a browser must read a piece of a stream."""


def add_to_asgi(app: ASGIApp, routes: Sequence[HttpRoute]) -> ASGIApp:
    if isinstance(app, Starlette):
        for route in routes:
            _add(app, route)
        return app
    mounted_app = add_to_asgi(Starlette(), routes)

    async def both(scope: Scope, receive: Receive, send: Send) -> None:
        path = scope["path"].removeprefix(scope.get("root_path", "")) if scope["type"] == "http" else None
        is_mounted = path is not None and f"{path}/".startswith(f"{routes[0].prefix}/")
        await (mounted_app if is_mounted else app)(scope, receive, send)

    return both


def _add(app: Starlette, route: HttpRoute) -> None:
    """Adds the route's paths to the application. They are routes instead of a ``Mount``, so that FastAPI resolves
    ``user`` as a dependency, with the application's overrides."""
    paths = [f"{route.prefix}/{route.path}"] if route.path else [f"{route.prefix}/{{below:path}}", route.prefix]
    fastapi = imported("fastapi")
    for path in filter(None, paths):
        if route.user is not None and fastapi is not None and isinstance(app, fastapi.FastAPI):
            now = fastapi.Depends(_now)
            dependency = fastapi.Depends(route.user)

            async def with_dependency(
                request: requests.Request, began: float = now, user: Any = dependency
            ) -> responses.Response:
                return await _answer(route, request, began, user)

            # It has a tag, because applications make the ids of their operations from the first one.
            app.add_api_route(path, with_dependency, methods=METHODS, include_in_schema=False, tags=["postroom"])
        else:

            async def endpoint(request: requests.Request) -> responses.Response:
                began = time.time()
                user = await _user(route.user, request) if route.user else None
                return await _answer(route, request, began, user)

            app.router.add_route(path, endpoint, METHODS, include_in_schema=False)


async def _now() -> float:
    return time.time()


async def _user(function: Callable[..., Any], request: requests.Request) -> Any:
    if inspect.iscoroutinefunction(function):
        return await function(request)
    user = await run_in_threadpool(function, request)
    return await user if inspect.isawaitable(user) else user


async def _answer(route: HttpRoute, request: requests.Request, began: float, user: Any) -> responses.Response:
    if isinstance(user, responses.Response):
        return user
    scope = request.scope
    loop = asyncio.get_running_loop()
    root = scope.get("app_root_path", scope.get("root_path", "")).rstrip("/")
    # Some servers include the root in the path. With FastAPI(root_path=...) it is missing.
    full_path = scope["path"] if scope["path"].startswith(f"{root}/") else root + scope["path"]
    below = route.path or request.path_params.get("below")
    path = "" if below is None else f"/{below}"

    async def awaited(result: Awaitable[Any]) -> Any:
        return await result

    route_request = Request(
        method=request.method,
        base=full_path.removesuffix(path),
        path=path,
        query=scope["query_string"].decode(errors="replace"),
        headers={**request.headers, "cookie": "; ".join(request.headers.getlist("cookie"))},
        secure=scope.get("scheme") == "https",
        body=await _body(request),
        context=copy_context(),
        began=began,
        user=user,
        wait_for=lambda result: asyncio.run_coroutine_threadsafe(awaited(result), loop).result(),
    )
    guard = route.guard
    if guard is not None and guard.applies(route_request) and not await _is_admitted(guard, request, route_request):
        return _AsgiResponse(guard.refusal())
    return _AsgiResponse(await asyncio.wrap_future(route.answer(route_request)))


async def _is_admitted(guard: Guard, request: requests.Request, route_request: Request) -> bool:
    """Asks the guard about the request's user. FastAPI resolves the user in a route whose response is discarded,
    because it keeps dependencies such as a database session open until the response ends, which may be a stream."""
    is_admitted = False

    async def ask(user: Any) -> None:
        nonlocal is_admitted
        is_admitted = await run_in_threadpool(guard.admits, replace(route_request, user=user, context=copy_context()))

    app = request.app
    fastapi = imported("fastapi")
    if fastapi is None or not isinstance(app, fastapi.FastAPI):
        with suppress(HTTPException):
            await ask(await _user(guard.user, request))
        return is_admitted
    dependency = fastapi.Depends(guard.user)

    async def endpoint(user: Any = dependency) -> None:
        await ask(user)

    async def receive() -> Message:
        return {"type": "http.request", "body": route_request.body}

    async def discard(_: Message) -> None:
        pass

    route = fastapi.routing.APIRoute(
        "/", endpoint, methods=METHODS, dependencies=app.router.dependencies, dependency_overrides_provider=app
    )
    await route.handle(dict(request.scope), receive, discard)
    return is_admitted


async def _body(request: requests.Request) -> bytes:
    body = bytearray()
    if request.method == "POST":
        async for piece in request.stream():
            body += piece
            if len(body) > MAX_BODY:
                break
    return bytes(body)


class _AsgiResponse(responses.Response):
    """Sends a response. Unlike ``StreamingResponse``, it always notices a browser that has left or reads nothing."""

    def __init__(self, response: Response) -> None:
        super().__init__(response.body, response.status)
        self._stream = response.stream
        length_headers = self.raw_headers if response.stream is None else []  # the length
        self.raw_headers = length_headers + [
            (name.lower().encode(), value.encode()) for name, value in response.headers
        ]

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if self._stream is None:
            await super().__call__(scope, receive, send)
            return
        sending = asyncio.create_task(self._send(self._stream, send))
        disconnected = asyncio.create_task(_wait_for_disconnect(receive))
        try:
            done, _ = await asyncio.wait([sending, disconnected], return_when=asyncio.FIRST_COMPLETED)
            with suppress(OSError):  # which includes TimeoutError
                done.pop().result()
        finally:
            sending.cancel()
            disconnected.cancel()

    async def _send(self, stream: AsyncIterator[bytes], send: Send) -> None:
        await send({"type": "http.response.start", "status": self.status_code, "headers": self.raw_headers})
        await send({"type": "http.response.body", "body": self.body, "more_body": True})
        async for piece in stream:
            async with asyncio.timeout(SLOWEST_READ):
                await send({"type": "http.response.body", "body": piece, "more_body": True})
        await send({"type": "http.response.body", "body": b""})


async def _wait_for_disconnect(receive: Receive) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass
