"""Gives each request, and each run of a handler or a step, a ``SessionScope``, in which no event waits longer than it
must.

``on_starlette.py`` and ``on_flask.py`` open the scopes of requests."""

import inspect
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from functools import partial
from typing import Any

from postroom.extend import Attempt, Handler, current

from . import event_sessions, held_operations, sessions
from .blocking import call_on_session, in_thread
from .event_sessions import EventSessions
from .sessions import SessionScope, SessionUse

Settle = Callable[[SessionUse], held_operations.Publish]
"""``held_operations.before_response``, ``held_operations.before_chunk`` or ``held_operations.scope_ended``."""


def around_handler(handler: Handler) -> Handler:
    """Returns a handler that runs in a scope, with sessions of its own. It raises PostroomError if it leaves
    uncommitted writes."""

    def run(attempt: Attempt) -> Any:
        with blocking_event() as event:
            result = handler(attempt)
            for session in event.left_open():
                event.check(session)
            event.refuse_lost_writes()
            return result

    async def run_async(attempt: Attempt) -> Any:
        async with _async_event() as event:
            result = await handler(attempt)
            for session in event.left_open():
                await call_on_session(session, partial(event.check, session))
            event.refuse_lost_writes()
            return result

    return run_async if inspect.iscoroutinefunction(handler) else run


def noting_return(handler: Handler) -> Handler:
    """Returns a handler that sets ``has_returned`` of its event."""

    def note(result: Any) -> Any:
        if (event := event_sessions.running.get()) is not None:
            event.has_returned = True
        return result

    def run(attempt: Attempt) -> Any:
        return note(handler(attempt))

    async def run_async(attempt: Attempt) -> Any:
        return note(await handler(attempt))

    return run_async if inspect.iscoroutinefunction(handler) else run


@contextmanager
def blocking_event() -> Iterator[EventSessions]:
    """Gives a blocking handler, or a function of ``on_buried``, a scope and sessions of its own. Afterwards it closes
    the scoped sessions, and after a failure rolls back the transactions that the block has begun."""
    event = EventSessions(SessionScope(is_long=True))
    try:
        with _running(event), blocking_scope(event.scope):
            yield event
    finally:
        if endings := event.end():
            with ExitStack() as stack:
                for _, end in reversed(endings):
                    stack.callback(end)


@asynccontextmanager
async def _async_event() -> AsyncIterator[EventSessions]:
    event = EventSessions(SessionScope(is_long=True))
    try:
        with _running(event):
            async with async_scope(event.scope):
                yield event
    finally:
        if endings := event.end():
            async with AsyncExitStack() as stack:
                for session, end in reversed(endings):
                    stack.push_async_callback(call_on_session, session, end)


@contextmanager
def _running(event: EventSessions) -> Iterator[None]:
    token = event_sessions.running.set(event)
    try:
        with sessions.among(None):
            yield
    finally:
        event_sessions.running.reset(token)


@contextmanager
def blocking_scope(scope: SessionScope) -> Iterator[None]:
    """Makes ``scope`` current, and marks it as failed if the block raises. Afterwards it settles the events that open
    sessions still hold, which may wait for the broker."""
    try:
        with _entered(scope):
            yield
    finally:
        settle(scope, held_operations.scope_ended)


@asynccontextmanager
async def async_scope(scope: SessionScope) -> AsyncIterator[None]:
    """Does what ``blocking_scope`` does, without blocking the event loop."""
    try:
        with _entered(scope):
            yield
    finally:
        await asettle(scope, held_operations.scope_ended)


@contextmanager
def _entered(scope: SessionScope) -> Iterator[None]:
    token = sessions.scope.set(scope)
    try:
        yield
    except BaseException as error:
        scope.failed, scope.error = True, error
        raise
    finally:
        sessions.scope.reset(token)


def settle(scope: SessionScope, how: Settle) -> None:
    """Calls ``how`` for each idle session that holds events of this scope, and publishes what it releases. Raises
    what ``how`` and the publish raise."""
    for use in _holders(scope):
        if (publish := how(use)) is not None:
            publish()
            current().workers.after_enqueue()


async def asettle(scope: SessionScope, how: Settle) -> None:
    """Does what ``settle`` does, without blocking the event loop."""
    for use in _holders(scope):
        if (publish := await call_on_session(use.session(), partial(_settle, how, use))) is not None:
            await in_thread(publish)
        await current().workers.after_enqueue_async()


def _settle(how: Settle, use: SessionUse) -> held_operations.Publish:
    publish = how(use)
    if publish is None or sessions.caller().task is not None:
        return publish
    publish()  # this is a thread already, which goes on even if the task is cancelled
    return None


def _holders(scope: SessionScope) -> Iterator[SessionUse]:
    """Yields the sessions that hold events and that nothing else is using. The newest comes first, because it may
    hand its events to an older one."""
    event = event_sessions.running.get()
    seen = set[SessionUse]()
    while waiting := scope.holding.keys() - seen:
        use = max(waiting, key=lambda candidate: candidate.number)
        seen.add(use)
        if not held_operations.is_holding(use):
            scope.holding.pop(use, None)
        elif scope.may_settle(use) and not (event is not None and event.is_on_busy_thread(use.session())):
            yield use
