"""Mounts the dashboard and live events in an application of FastAPI, Starlette or Flask, or in any other WSGI or ASGI
application. Nothing is imported or started before the first request.

A *route* is a path that this package adds to an application, and a *visitor* is a user of the mounted dashboard.
"""

import inspect
from collections.abc import Callable, Sequence
from importlib.util import find_spec
from typing import Any, cast

from postroom.base.system.libraries import is_instance
from postroom.errors import PostroomError

from .dashboard import Dashboard
from .live import Live
from .route import Guard, HttpRoute
lazy from .asgi import add_to_asgi
lazy from .flask import add_to_flask
lazy from .wsgi import add_to_wsgi

__all__ = ["mount_dashboard", "mount_live"]


def mount_dashboard[App](
    app: App,
    prefix: str,
    *,
    user: Callable[..., Any],
    visible_to: Callable[[Any], object] | None = None,
    payloads_visible_to: Callable[[Any, str], object] | None = None,
    changed_by: Callable[[Any, str], object] | None = None,
    enqueued_by: Callable[[Any, str], object] | None = None,
) -> App:
    """Serves the dashboard in a web application. Under ASGI, the functions that it takes may be async.

    Args:
        app: An application of FastAPI, Starlette or Flask, or any other WSGI or ASGI application.
        prefix: The path below which it is served, such as ``"/queues"``.
        user: Returns the request's user, or None. It may also raise the framework's HTTP exception, or return a
            response such as a redirect to the login page. In FastAPI it is a dependency, in Starlette it gets the
            request, in Flask it gets nothing, and in another WSGI application it gets the environment.
        visible_to: ``visible_to(user)`` says who sees the pages; by default a user with ``is_staff`` or
            ``is_superuser``.
        payloads_visible_to: ``payloads_visible_to(user, queue)`` says who sees arguments and errors; by default a
            user with ``is_superuser``.
        changed_by: ``changed_by(user, queue)`` says who can make changes; by default a user with ``is_superuser``.
        enqueued_by: ``enqueued_by(user, queue)`` says who can enqueue jobs and run finished ones again; by default a
            user with ``is_superuser`` who can also make changes.

    Returns:
        The changed application of FastAPI, Starlette or Flask. For any other, a new application to serve instead.

    Raises:
        PostroomError: An argument is invalid, or the extra ``dashboard`` is not installed.
    """
    if find_spec("django") is None:
        raise PostroomError("the dashboard renders its pages with Django: pip install 'postroom[dashboard]'")
    dashboard = Dashboard(visible_to, payloads_visible_to, changed_by, enqueued_by)
    return cast(App, _mount(app, [HttpRoute(_validate_prefix(prefix), None, dashboard.answer, user)]))


def mount_live[App](
    app: App,
    prefix: str,
    *,
    user: Callable[..., Any],
    audiences: Callable[..., Any],
    queues: Callable[[Any], Any] | None = None,
    secret: str | None = None,
) -> App:
    """Serves live events below ``prefix``, such as ``"/live"``, with the browser's script and its tokens.

    ``app``, ``prefix``, ``user`` and the result are those of ``mount_dashboard``. ``user``, ``audiences`` and
    ``queues`` are called for each token, and again whenever a browser polls, opens a stream or publishes.

    Args:
        audiences: ``audiences(user)`` returns the names of the audiences that the user may listen to.
            ``audiences(user, scope)`` also gets the page's scope, a dict of strings that comes from the browser.
        queues: ``queues(user)`` returns the queues to which the user's pages may publish; by default none.
        secret: Signs the tokens, unless there is a setting ``live_secret``.

    Raises:
        SettingsError: The secret is too short.
    """
    live = Live(audiences, queues, secret)
    prefix = _validate_prefix(prefix)
    guard = Guard(user, live.needs_user, live.is_still_granted)
    routes = [HttpRoute(prefix, "token", live.token, user), HttpRoute(prefix, None, live.answer, None, guard)]
    return cast(App, _mount(app, routes))


def _validate_prefix(prefix: str) -> str:
    if not prefix.startswith("/") or not set(prefix).isdisjoint("{}<>?#"):
        raise PostroomError(f'{prefix!r} is not a valid prefix: write a fixed path, such as "/queues"')
    return prefix.rstrip("/")


def _mount(app: Any, routes: Sequence[HttpRoute]) -> Any:
    if not callable(user := routes[0].user):
        raise PostroomError(f"user must be a function that returns the request's user, not {type(user).__name__}")
    if is_instance(app, "starlette.routing", "Router") or not callable(app):
        raise PostroomError(f"mount in the application itself, not in its {type(app).__name__}")
    if is_instance(app, "flask", "Flask"):
        return add_to_flask(app, routes)
    if inspect.iscoroutinefunction(app) or inspect.iscoroutinefunction(type(app).__call__):
        if find_spec("starlette") is None:
            raise PostroomError("mounting in an ASGI application needs Starlette: pip install starlette")
        return add_to_asgi(app, routes)
    return add_to_wsgi(app, routes)
