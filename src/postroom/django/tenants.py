"""Runs a job in the schema of django-tenants in which it was enqueued."""

import inspect
from collections.abc import Callable, Coroutine
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from typing import Any, Final

from postroom.base.wire import headers as h
from postroom.base.wire.flow_queues import QueueRole
from postroom.base.wire.message import Headers, Message
from postroom.base.wire.reserved_names import SCHEDULES
from postroom.extend import Attempt, ContextGone, Extension, Handler, current, role_of, running

from .schemas import as_tenant, job_tenant, public_name, schema_chosen_by_task, selected_schema, stand_in
from .tenant_lookup import find_tenant, find_tenant_async

_of_async_call: Final[ContextVar[tuple[str, Attempt | None] | None]] = ContextVar("postroom_schema", default=None)
"""The caller's schema during a call such as ``aenqueue``, and the caller's attempt. It does not apply to a job that
a test runs within that call."""


class TenantSchemas(Extension):
    """Sends the selected schema with each job, and selects it wherever the job's code runs. The header is empty for
    the public schema, which tells such a job from those of release 0.11, whose schema is unknown. Those run in the
    public schema too."""

    def context_headers(self) -> Headers:
        call = _of_async_call.get()
        if call is not None and call[1] is running.get():
            return {h.TENANT_SCHEMA: call[0]}
        return {h.TENANT_SCHEMA: selected_schema()}

    def with_context[T](self, start: Callable[[], Coroutine[Any, Any, T]]) -> Callable[[], Coroutine[Any, Any, T]]:
        """Asks the thread on which the caller's queries run, unless the caller has changed its task's schema."""
        attempt = running.get()
        of_task = schema_chosen_by_task()

        async def call() -> T:
            database = current().database
            schema = of_task
            if schema is None and database is not None:
                schema = await database.call_in_transaction(selected_schema)
            with _of_async_call.set((schema or "", attempt)):
                return await start()

        return call

    def load_context(self, queue: str, message: Message) -> None:
        if schema := _begin_with_stand_in(queue, message):
            _use_tenant(schema, find_tenant(schema))

    async def load_context_async(self, queue: str, message: Message) -> None:
        if schema := _begin_with_stand_in(queue, message):
            _use_tenant(schema, await find_tenant_async(schema))

    def around_context(self) -> AbstractContextManager[object]:
        tenant = job_tenant.get()
        return nullcontext() if tenant is None else as_tenant(tenant)

    around_thread = around_context

    def wrap(self, queue: str, handler: Handler) -> Handler:
        def in_schema(attempt: Attempt) -> Any:
            with self.around_context():
                return handler(attempt)

        async def in_schema_async(attempt: Attempt) -> Any:
            with self.around_context():
                return await handler(attempt)

        return in_schema_async if inspect.iscoroutinefunction(handler) else in_schema


def _begin_with_stand_in(queue: str, message: Message) -> str:
    """Gives the event a tenant that needs no query, and returns its schema. Postroom's own queues use the public one,
    because they must also work for a tenant that is gone."""
    schema = h.text(message.headers, h.TENANT_SCHEMA)
    if schema == public_name() or queue == SCHEDULES or role_of(queue) is QueueRole.SIGNALS:
        schema = ""
    job_tenant.set(stand_in(schema))
    return schema


def _use_tenant(schema: str, tenant: Any) -> None:
    if tenant is None:
        raise ContextGone(
            f"it was enqueued in the schema {schema!r}, which does not exist. If its tenant was deleted, drop the "
            "dead letter. Otherwise restore the schema, and requeue it"
        )
    job_tenant.set(tenant)
