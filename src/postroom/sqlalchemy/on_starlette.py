"""Follows the requests of a FastAPI or Starlette application, and stores their events before a response is sent."""

from functools import partial
from typing import Any, Final
from weakref import WeakSet

lazy from starlette.middleware import Middleware

from postroom.errors import SettingsError

from . import held_operations, scopes, sessions
from .sessions import SessionScope, SessionUse

_followed: Final[WeakSet[Any]] = WeakSet()


def follow_requests(app: Any) -> None:
    """Adds Postroom's middleware to the application. It is idempotent. Raises SettingsError."""
    if not hasattr(app, "user_middleware"):
        raise SettingsError(f"app= of bind() takes an application of FastAPI, Starlette or Flask, not {app!r:.80}")
    if app in _followed:
        return
    _followed.add(app)
    build = app.build_middleware_stack

    def build_with_scopes() -> Any:
        # The endpoint needs the innermost place, because other middleware may run it in another task. That middleware
        # may publish too, and so needs a scope around it, even if it is added after ``bind``.
        for route in app.routes:
            mounted = getattr(route, "app", None)
            if hasattr(mounted, "user_middleware"):
                follow_requests(mounted)
        others = app.user_middleware
        own = Middleware(_Middleware)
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
        scope = SessionScope(is_long=request["type"] == "websocket")
        _adopt_sessions_of_middleware(request, scope)

        async def store_and_send(message: Any) -> None:
            if message["type"] == "http.response.start":
                if message["status"] >= 400:  # middleware may decide by the status whether it rolls back
                    _leave_to_middleware(scope)
                if scope.holding:
                    await scopes.asettle(scope, held_operations.before_response)
                scope.note_response()
            elif scope.responded is not None:
                if scope.holding:
                    _leave_to_middleware(scope)
                    await scopes.asettle(scope, partial(held_operations.before_chunk, scope.responded))
                if not message.get("more_body"):
                    scope.note_answer()
            await send(message)

        async with scopes.async_scope(scope):
            try:
                await self.app(request, receive, send if scope.is_long else store_and_send)
            finally:
                _leave_to_middleware(scope)


def _adopt_sessions_of_middleware(request: Any, scope: SessionScope) -> None:
    """Lets the endpoint's task join the sessions that middleware has opened, perhaps in another task."""
    outer = scope.outer
    in_state = [getattr(value, "sync_session", value) for value in request.get("state", {}).values()]

    def is_meant(task: object, use: SessionUse) -> bool:
        is_of_outer = outer is not None and task == outer.task and use.number > outer.began
        return is_of_outer or any(use.session() is value_in_state for value_in_state in in_state)

    sessions.adopt(is_meant)


def _leave_to_middleware(scope: SessionScope) -> None:
    """Moves the sessions that were opened before this scope from its ``holding`` to that of the outer scope. Once the
    response has started, the middleware that has opened them may be ending them in another task."""
    if (outer := scope.outer) is not None:
        for use in [holder for holder in scope.holding if holder.number < scope.began]:
            outer.holding[use] = scope.holding.pop(use)
