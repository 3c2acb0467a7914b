"""Follows the requests of all Flask applications, and stores their events before a response is sent."""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Final

from postroom.errors import PostroomError

from . import held_operations, scopes, sessions
from .sessions import SessionScope
from .writes import moments

_END: Final = object()


def follow_requests(flask: Any) -> None:
    """Gives every Flask request a ``SessionScope``, by connecting to the signals of the module ``flask``. It is
    idempotent."""
    flask.request_started.connect(_started)
    flask.request_finished.connect(_finished)
    flask.request_tearing_down.connect(_tearing_down)


class _RequestScope(SessionScope):
    """The scope of a request, as opposed to that of a chunk or of a handler around a test client."""


def _started(app: Any, **_: Any) -> None:
    sessions.forget_inherited()  # an earlier request on this thread may have left a session open
    sessions.scope.set(_RequestScope())


def _finished(app: Any, response: Any, **_: Any) -> None:
    """Stores the request's held events, and wraps a streamed body in ``_StreamedBody``. With a status of 400 or more,
    it only marks the scope as failed. If this raises, Flask answers with its error page instead."""
    if not isinstance(scope := sessions.scope.get(), _RequestScope):
        return
    scope.failed = response.status_code >= 400  # Flask has already turned the view's exception into a response
    if not scope.failed:
        scopes.settle(scope, held_operations.before_response)
        if response.is_streamed and not response.direct_passthrough:
            response.response = _StreamedBody(response.response)


def _tearing_down(app: Any, exc: BaseException | None = None, **_: Any) -> None:
    if isinstance(scope := sessions.scope.get(), _RequestScope):
        sessions.scope.set(scope.outer)
        scope.failed |= exc is not None
        scope.error = exc
        with suppress(PostroomError):  # it is logged, and Flask must go on to close the session
            scopes.settle(scope, held_operations.scope_ended)


class _StreamedBody:
    """The body of a streamed response, which runs after the request's teardown. Each chunk has a scope."""

    def __init__(self, body: Iterable[Any]) -> None:
        self._started = next(moments)
        self._body = body
        self._chunks = iter(body)

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        with scopes.blocking_scope(scope := SessionScope()):
            chunk = next(self._chunks, _END)
            scopes.settle(scope, partial(held_operations.before_chunk, self._started))
            scope.holding.clear()  # the others wait for their transaction
        if chunk is _END:
            raise StopIteration
        return chunk

    def close(self) -> None:
        if (close := getattr(self._body, "close", None)) is not None:
            close()
