"""The tenant for which the calling code runs."""

from collections.abc import Callable, Coroutine
from contextvars import ContextVar, Token
from functools import partial, wraps
from inspect import markcoroutinefunction
from typing import Any, Final
from uuid import UUID

from postroom.base.wire import headers as h
from postroom.base.wire.message import Headers
from postroom.base.wire.tenants import Tenant, tenant_of
from postroom.errors import PostroomError

from .attempt import Attempt, running
from .runtime import current

_stated: Final[ContextVar[tuple[str | int | None, Attempt | None] | None]] = ContextVar(
    "postroom_tenant", default=None
)
"""The argument of ``set_tenant``, and the attempt in which it was called. It does not apply to another attempt, such
as that of a job which a test runs in the caller's context."""


def set_tenant(tenant: str | int | UUID | None) -> Token[Any]:
    """Says for which tenant the code in this thread or task runs. The jobs that it enqueues get the header
    ``tenant``, and the ids that it chooses or looks up belong to that tenant. A job begins with its own tenant.

    Call it where a request begins, or for a block of code as ``with set_tenant("acme"):``. Under django-tenants,
    select the tenant's schema instead.

    Args:
        tenant: The tenant's name or id, or None for no tenant.

    Raises:
        PostroomError: ``tenant`` has another type.
    """
    if isinstance(tenant, UUID):
        tenant = str(tenant)
    if isinstance(tenant, bool) or not isinstance(tenant, str | int | None):
        raise PostroomError(f"set_tenant({tenant!r:.80}): give the tenant's name or id, or None for no tenant")
    return _stated.set((tenant, running.get()))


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
