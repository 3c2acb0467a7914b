"""The tenant for which the calling code runs."""

from collections.abc import Callable, Coroutine
from contextvars import ContextVar, Token
from functools import partial, wraps
from inspect import markcoroutinefunction
from typing import Any, Final

from postroom.base.system.contexts import uninherited
from postroom.base.wire import headers as h
from postroom.base.wire.message import Headers
from postroom.base.wire.tenants import Tenant, tenant_of

from .attempt import Attempt, running
from .runtime import current

_stated: Final[ContextVar[tuple[str | int | None, Attempt | None] | None]] = uninherited(
    "postroom_tenant", default=None
)
"""The argument of ``set_tenant``, and the attempt in which it was called. It does not apply to another attempt, such
as that of a job which a test runs in the caller's context."""


def state_tenant(name: str | int | None) -> Token[Any]:
    """Does what ``set_tenant`` does, with a valid name."""
    return _stated.set((name, running.get()))


def may_be_vague(tenant: Tenant) -> bool:
    """Returns whether the application may give its jobs a tenant that says more than this one: a name, with
    ``set_tenant`` or with middleware, or a schema of django-tenants."""
    if tenant.name:
        return False
    if current().extensions.may_name_tenants:
        return True
    return not tenant.schema and has_schemas()


def has_schemas() -> bool:
    """Returns whether the application uses django-tenants, so that each new job states its schema."""
    return h.TENANT_SCHEMA in current().extensions.context_headers()


def current_tenant() -> Tenant:
    """Returns the caller's tenant. Async code must be inside ``in_callers_context``."""
    return tenant_of(context_headers())


def context_headers() -> Headers:
    """Returns the headers that give a new event the caller's tenant, and what else the extensions pass on."""
    headers = current().extensions.context_headers()
    attempt = running.get()
    stated = _stated.get()
    if stated is not None and stated[1] is attempt:
        name = stated[0]
    else:
        name = None if attempt is None else _name_of_attempt(attempt)
    if name is not None:
        headers[h.TENANT] = name
    return headers


def _name_of_attempt(attempt: Attempt) -> Any:
    """Returns the header ``tenant`` of the running job, or that which all jobs of a batch have, or None."""
    name = attempt.messages[0].headers.get(h.TENANT)
    if name is None or any(message.headers.get(h.TENANT) != name for message in attempt.messages):
        return None
    return name


def in_callers_context[T](start: Callable[[], Coroutine[Any, Any, T]]) -> Coroutine[Any, Any, T]:
    """Returns a coroutine that awaits ``start()`` where ``context_headers`` are the caller's, on any thread."""
    for extension in current().extensions.installed:
        start = extension.with_context(start)
    return start()


def with_callers_context[**P, T](
    function: Callable[P, Coroutine[Any, Any, T]],
) -> Callable[P, Coroutine[Any, Any, T]]:
    """Decorates an async function so that it runs ``in_callers_context``."""

    @wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, T]:
        return in_callers_context(partial(function, *args, **kwargs))

    return markcoroutinefunction(call)
