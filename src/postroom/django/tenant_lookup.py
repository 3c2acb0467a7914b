"""Finds the tenant of django-tenants that has a schema, just before its job runs.

Nothing is cached: PostgreSQL skips a missing schema in the search path, so the job would use the public tables. One
thread answers all jobs of a process in batches, so that a job which makes no queries holds no connection. If that
thread fails or is slow, a job asks on its own connection, which also reports any error.
"""

import asyncio
import logging
from collections.abc import Collection
from contextlib import suppress
from copy import deepcopy
from typing import Any, Final

from django.db import Error, connections

from postroom.base.system.batch_thread import BatchThread
from postroom.base.system.suites import in_test_environment

from .schemas import existing_schemas, in_schema, stand_in, tenant_alias, tenant_model

log = logging.getLogger("postroom")

MAX_WAIT: Final = 5.0
"""Seconds for which a job waits for the shared thread."""
MAX_IDLE: Final = 1.5
"""Seconds after which the unused connection is closed. DROP DATABASE waits for five."""


class _Lookup:
    def __init__(self, schema: str) -> None:
        self.schema = schema
        self.tenant: Any = None
        self.is_answered = False


def find_tenant(schema: str) -> Any:
    """Returns the schema's tenant, a stand-in if it has none, or None if the schema does not exist. Raises Django's
    database errors."""
    # Only the caller's own connection sees what its transaction has created.
    if not in_test_environment() and not connections[tenant_alias()].in_atomic_block:
        lookup = _Lookup(schema)
        _thread.submit(lookup).wait(MAX_WAIT)
        if lookup.is_answered:
            return lookup.tenant
    return _query([schema]).get(schema)


async def find_tenant_async(schema: str) -> Any:
    """Does what ``find_tenant`` does, without blocking the event loop."""
    lookup = _Lookup(schema)
    await asyncio.wait([_thread.submit_on_loop(lookup)], timeout=MAX_WAIT)
    if lookup.is_answered:
        return lookup.tenant
    return (await asyncio.to_thread(_query, [schema])).get(schema)


def _answer(lookups: list[_Lookup]) -> None:
    database = connections[tenant_alias()]
    try:
        database.queries_log.clear()
        tenants = _query({lookup.schema for lookup in lookups})
        for lookup in lookups:
            lookup.tenant = deepcopy(tenants.get(lookup.schema))  # A job may change its tenant's attributes.
            lookup.is_answered = True
    except Exception:
        log.debug("the shared connection cannot find tenants, so jobs use their own", exc_info=True)
        _close()
    if database.settings_dict["OPTIONS"].get("pool") or not database.settings_dict["AUTOCOMMIT"]:
        _close()  # The jobs may need all of the pool's connections, and no transaction must stay open.


def _query(schemas: Collection[str]) -> dict[str, Any]:
    with in_schema(""):
        rows = tenant_model()._base_manager.using(tenant_alias()).filter(schema_name__in=schemas)
        tenants = {tenant.schema_name: tenant for tenant in rows}
        return {schema: tenants.get(schema) or stand_in(schema) for schema in existing_schemas([*schemas])}


def _close() -> None:
    with suppress(Error):
        connections.close_all()


_thread: Final = BatchThread("postroom-tenants", _answer, _close, idle=MAX_IDLE)
