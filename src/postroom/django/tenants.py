"""Runs a job in the schema of django-tenants in which it was enqueued."""

from collections.abc import Callable, Coroutine
from contextvars import ContextVar
from typing import Any, Final

from django.conf import settings
from django.db import DEFAULT_DB_ALIAS, connections

from postroom.base.wire import headers as h
from postroom.base.wire.message import Headers
from postroom.extend import Attempt, Extension, current, running

_of_async_call: Final[ContextVar[tuple[str, Attempt | None] | None]] = ContextVar("postroom_schema", default=None)
"""The caller's schema during a call such as ``aenqueue``, and the caller's attempt. It does not apply to a job that
a test runs within that call."""


class TenantSchemas(Extension):
    """Sends the selected schema with each job. The header is empty for the public schema, which tells such a job
    from those of release 0.11, whose schema is unknown."""

    def context_headers(self) -> Headers:
        call = _of_async_call.get()
        if call is not None and call[1] is running.get():
            return {h.TENANT_SCHEMA: call[0]}
        return {h.TENANT_SCHEMA: selected_schema()}

    def with_context[T](self, start: Callable[[], Coroutine[Any, Any, T]]) -> Callable[[], Coroutine[Any, Any, T]]:
        """Async code has two schemas: that of its task, and that of the thread on which its queries run, where the
        middleware of django-tenants selects the request's. The task's counts only if the caller has changed it."""
        attempt = running.get()
        unchanged = "" if attempt is None else h.text(attempt.messages[0].headers, h.TENANT_SCHEMA)
        of_task = selected_schema()

        async def call() -> T:
            database = current().database
            schema = of_task
            if schema == unchanged and database is not None:
                schema = await database.call_in_transaction(selected_schema)
            with _of_async_call.set((schema, attempt)):
                return await start()

        return call


def selected_schema() -> str:
    """Returns the tenant's schema that this thread or task has selected, or "" for the public one."""
    database = connections[getattr(settings, "TENANT_DB_ALIAS", DEFAULT_DB_ALIAS)]
    schema: str = getattr(database, "schema_name", "")
    return "" if schema == getattr(settings, "PUBLIC_SCHEMA_NAME", "public") else schema
