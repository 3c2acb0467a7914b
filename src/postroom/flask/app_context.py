"""Runs the handlers of a Flask application in its app context."""

import inspect
from contextlib import AbstractContextManager
from typing import Any

from flask import Flask, current_app, has_app_context

from postroom.errors import DeclarationError
from postroom.extend import Attempt, Extension, Handler, current
lazy from postroom.sqlalchemy import bind


def init_app(app: Flask) -> None:
    """Gives each job a new app context of ``app``, so that its teardown functions run after each job. Middleware,
    functions of ``on_buried``, the start and the end of lifespans, and a ``Worker``'s ``start`` and ``stop`` get one
    too.

    If it is called for several applications, as when each test calls the factory, jobs get the latest one. But if an
    app context is active where they start, as in a test, they get new contexts of that application.

    Call it after ``db.init_app(app)`` of Flask-SQLAlchemy: it then binds Postroom to ``db``.

    Args:
        app: The Flask application.
    """
    if not isinstance(app, Flask):
        raise DeclarationError(f"init_app takes a Flask application, and was given {app!r:.80}")
    extensions = current().extensions
    extension = next((each for each in extensions.installed if isinstance(each, AppContext)), None)
    if extension is None:
        extensions.install(extension := AppContext(app), outermost=True)
    extension.app = app
    if "sqlalchemy" in app.extensions:
        bind(app.extensions["sqlalchemy"], app=app)


class AppContext(Extension):
    """Surrounds the application's code with a new app context."""

    def __init__(self, app: Flask) -> None:
        self.app = app

    def wrap(self, queue: str, handler: Handler) -> Handler:
        def consume(attempt: Attempt) -> Any:
            with self._new_context():
                return handler(attempt)

        async def consume_async(attempt: Attempt) -> Any:
            with self._new_context():
                return await handler(attempt)

        return consume_async if inspect.iscoroutinefunction(handler) else consume

    def around_start(self) -> AbstractContextManager[object]:
        return self._new_context()

    def around_burial(self) -> AbstractContextManager[object]:
        return self._new_context()

    def _new_context(self) -> AbstractContextManager[object]:
        return (current_app if has_app_context() else self.app).app_context()
