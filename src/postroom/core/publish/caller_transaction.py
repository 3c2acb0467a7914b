"""Lets an async publish join the transaction in which it is called, whichever task awaits it.

``asyncio.gather`` and ``wait_for`` run a coroutine in a new task, which has no transaction. The body of an ``async
def`` starts only there, so the async publishing functions are plain functions that return a coroutine.
"""

from collections.abc import Callable, Coroutine, Mapping
from functools import partial, wraps
from inspect import markcoroutinefunction
from typing import Any

from postroom.core.runtime.runtime import current
from postroom.core.runtime.tenant import in_callers_context


def joins_at_call[**P, T](function: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, Coroutine[Any, Any, T]]:
    """Decorates an async function so that it joins the transaction in which it is called, whichever task awaits it. A
    call with ``outbox=False`` or a ``connection`` is left as it is."""

    @wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, T]:
        return in_callers_transaction(partial(function, *args, **kwargs), kwargs, function.__name__)

    return markcoroutinefunction(call)


def in_callers_transaction[T](
    start: Callable[[], Coroutine[Any, Any, T]], options: Mapping[str, Any], name: str
) -> Coroutine[Any, Any, T]:
    """Returns a coroutine that awaits ``start()`` in the caller's transaction, unless ``options`` has
    ``outbox=False`` or a ``connection``. Python uses ``name`` if it warns that nobody has awaited it."""
    current().lazy_imports.resolve_for_publisher()
    database = current().database
    joins = options.get("outbox", True) and options.get("connection") is None
    start = partial(in_callers_context, start)
    coroutine = database.for_task(start) if joins and database is not None else start()
    coroutine.__qualname__ = name  # type: ignore[attr-defined]
    return coroutine
