"""Adds routes to a Flask application, as views, so that its sessions, hooks and error handlers apply."""

import time
from collections.abc import Callable, Sequence
from typing import Any
from urllib.parse import urlencode

import flask
from werkzeug.local import LocalProxy
from werkzeug.wrappers import Response

from postroom.errors import PostroomError

from .route import MAX_BODY, METHODS, HttpRoute
from .wsgi import answer


def add_to_flask(app: flask.Flask, routes: Sequence[HttpRoute]) -> flask.Flask:
    if isinstance(routes[0].user, LocalProxy):
        raise PostroomError("user must be a function: write user=lambda: current_user")
    blueprint = flask.Blueprint("postroom" + routes[0].prefix.replace("/", "_").replace(".", "_"), __name__)
    for route in routes:
        _add(blueprint, route)

    @blueprint.url_value_preprocessor
    def exempt(*_: object) -> None:
        """Exempts the routes from Flask-WTF's CSRF check, because they have their own. Flask-WTF may be set up after
        mounting, so this runs on each request, before that check."""
        protection = app.extensions.get("csrf")
        if hasattr(protection, "exempt"):
            protection.exempt(blueprint)  # type: ignore[union-attr]

    def leave_session_alone(_: flask.Flask, response: flask.Response) -> None:
        """Removes the session's cookie that Flask renews with each response. It would keep an open page logged in for
        ever, and a poll that is under way during a sign-out would log the browser in again."""
        if flask.request.blueprint != blueprint.name:
            return
        if flask.request.endpoint == f"{blueprint.name}.token" and flask.session.modified:
            return  # ``user`` may have stored an id for a guest
        prefix = f"{app.config['SESSION_COOKIE_NAME']}="
        others = [cookie for cookie in response.headers.getlist("Set-Cookie") if not cookie.startswith(prefix)]
        response.headers.setlist("Set-Cookie", others)

    if any(route.guard for route in routes):
        flask.request_finished.connect(leave_session_alone, app, weak=False)
    app.register_blueprint(blueprint)
    return app


def _add(blueprint: flask.Blueprint, route: HttpRoute) -> None:
    def view(below: str = "") -> Any:
        began = time.time()
        user = _user(route.user) if route.user else None
        if isinstance(user, Response) or type(user) is tuple:  # what a view returns
            return user
        response = answer(route, flask.request.environ, began, user, _body(), _user)
        return flask.Response(response.body, response.status, response.headers)

    for path in [route.path] if route.path else ["", "<path:below>"]:
        blueprint.add_url_rule(f"{route.prefix}/{path}", route.path or "index", view, methods=METHODS)


def _user(function: Callable[..., Any]) -> Any:
    user = flask.current_app.ensure_sync(function)()
    return user._get_current_object() if isinstance(user, LocalProxy) else user


def _body() -> bytes:
    request = flask.request
    if request.mimetype == "application/x-www-form-urlencoded":  # a hook may have parsed it already
        return urlencode(list(request.form.items(multi=True))).encode()
    if request.content_length is not None and request.content_length <= MAX_BODY:
        return request.get_data()
    return request.stream.read(MAX_BODY + 1)
