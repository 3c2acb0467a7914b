"""Gives each request and each run of a worker a ``Scope``, at whose end no session keeps its events waiting."""

import inspect
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from sqlalchemy.orm import Session

from postroom.errors import PostroomError, SettingsError
from postroom.runtime.attempt import Attempt
from postroom.runtime.extension import Handler

from . import held, sessions
from .sessions import Scope


def follow_requests(app: Any) -> None:
    """Opens a scope for each request of this Starlette application, and of every Flask application. It is idempotent.
    Raises SettingsError."""
    flask = sys.modules.get("flask")
    if flask is not None:
        flask.request_started.connect(_flask_request_started)
        flask.request_finished.connect(_flask_request_finished)
        flask.request_tearing_down.connect(_flask_request_ended)
    if app is None or (flask is not None and isinstance(app, flask.Flask)):
        return
    if not hasattr(app, "user_middleware"):
        raise SettingsError(f"app= of bind() takes an application of FastAPI, Starlette or Flask, not {app!r:.80}")
    if all(each.cls is not _Middleware for each in app.user_middleware):
        # It is the innermost, because other middleware may run the endpoint in another task. The stack is built
        # again in case the application has started, as when its lifespan calls ``bind``.
        app.user_middleware.append(sys.modules["starlette.middleware"].Middleware(_Middleware))
        app.middleware_stack = None


def around_worker(handler: Handler) -> Handler:
    """Returns a handler that runs in a scope, and ignores the sessions of its caller."""

    def run(attempt: Attempt) -> Any:
        with sessions.among(None), blocking_scope():
            return handler(attempt)

    async def run_async(attempt: Attempt) -> Any:
        with sessions.among(None):
            return await _in_scope(lambda: handler(attempt), is_long=True)

    return run_async if inspect.iscoroutinefunction(handler) else run


@contextmanager
def blocking_scope() -> Iterator[None]:
    """Surrounds a worker or a step. If a session outlives it and holds events, its end waits for the broker."""
    scope = Scope(is_long=True)
    try:
        with _entered(scope):
            yield
    finally:
        for publish in held.scope_ended(scope):
            publish()


@contextmanager
def _entered(scope: Scope) -> Iterator[None]:
    token = sessions.scope.set(scope)
    try:
        yield
    except BaseException:
        scope.failed = True
        raise
    finally:
        sessions.scope.reset(token)


async def _in_scope(run: Callable[[], Awaitable[Any]], is_long: bool) -> Any:
    scope = Scope(is_long)
    try:
        with _entered(scope):
            return await run()
    finally:
        for publishing in [held.in_thread(publish) for publish in held.scope_ended(scope)]:
            await publishing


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
        await _in_scope(lambda: self.app(request, receive, send), is_long=request["type"] == "websocket")


class _FlaskScope(Scope):
    def __init__(self) -> None:
        super().__init__()
        self.outer = sessions.scope.get()


def _flask_request_started(app: Any, **_: Any) -> None:
    sessions.forget_inherited()  # an earlier request on this thread may have left a session open
    sessions.scope.set(_FlaskScope())


def _flask_request_finished(app: Any, response: Any, **_: Any) -> None:
    # Flask has turned the view's exception into a response before the session is closed.
    if isinstance(scope := sessions.scope.get(), _FlaskScope):
        scope.failed = response.status_code >= 400


def _flask_request_ended(app: Any, exc: BaseException | None = None, **_: Any) -> None:
    if isinstance(scope := sessions.scope.get(), _FlaskScope):
        sessions.scope.set(scope.outer)
        scope.failed |= exc is not None
        for publish in held.scope_ended(scope):
            with suppress(PostroomError):  # it is logged, and Flask must go on to close the session
                publish()
