"""Follows the requests of a FastAPI or Starlette application, and stores their events before a response is sent."""

from typing import Any, Final
from weakref import WeakSet

from sqlalchemy.orm import Session

from postroom.errors import SettingsError

from . import held, scopes, sessions
from .sessions import Scope

_followed: Final[WeakSet[Any]] = WeakSet()


def follow_requests(app: Any) -> None:
    """Adds Postroom's middleware to the application. It is idempotent. Raises SettingsError."""
    if not hasattr(app, "user_middleware"):
        raise SettingsError(f"app= of bind() takes an application of FastAPI, Starlette or Flask, not {app!r:.80}")
    from starlette.middleware import Middleware

    if app in _followed:
        return
    _followed.add(app)
    build = app.build_middleware_stack

    def build_with_scopes() -> Any:
        # The endpoint needs the innermost place, because other middleware may run it in another task. That middleware
        # may publish too, and so needs a scope around it, even if it is added after ``bind``.
        others, own = app.user_middleware, Middleware(_Middleware)
        app.user_middleware = [own, *others, own] if others else [own]
        try:
            return build()
        finally:
            app.user_middleware = others

    app.build_middleware_stack = build_with_scopes
    app.middleware_stack = None  # the application may have started, as when its lifespan calls ``bind``


class _Middleware:
    def __init__(self, app: Any) -> None:
        self.app = app

    async def __call__(self, request: Any, receive: Any, send: Any) -> None:
        if request["type"] == "lifespan":
            await self.app(request, receive, send)
            return
        for value in request.get("state", {}).values():  # other middleware may have set ``request.state.db``
            if isinstance(session := getattr(value, "sync_session", value), Session):
                sessions.adopt(session)
        scope = Scope(is_long=request["type"] == "websocket")

        async def store_and_send(message: Any) -> None:
            if scope.holding:
                await scopes.asettle(scope, held.before_response)
            if message["type"] == "http.response.start":
                sessions.adopt_all(scope)  # a streamed response may have a task of its own
            elif not message.get("more_body"):
                scope.note_answer()
            await send(message)

        async with scopes.async_scope(scope):
            await self.app(request, receive, send if scope.is_long else store_and_send)
