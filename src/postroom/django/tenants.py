"""Keeps ``unique_by`` from merging the jobs of two tenants of django-tenants."""

from collections.abc import Iterator
from contextlib import contextmanager

from django.conf import settings
from django.db import DEFAULT_DB_ALIAS, connections

from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.base.wire.stored_keys import has_unique_key
from postroom.extend import Extension


class TenantSchemas(Extension):
    """Gives the selected schema to each new event that has a unique key."""

    @contextmanager
    def around_publish(self, queue: str, messages: list[Message]) -> Iterator[None]:
        for message in messages:
            if has_unique_key(message.headers) and (schema := selected_schema()):
                message.headers.setdefault(h.TENANT_SCHEMA, schema)
        yield


def selected_schema() -> str:
    """Returns the tenant's schema that this thread has selected, or "" for the public one."""
    database = connections[getattr(settings, "TENANT_DB_ALIAS", DEFAULT_DB_ALIAS)]
    schema: str = getattr(database, "schema_name", "")
    return "" if schema == getattr(settings, "PUBLIC_SCHEMA_NAME", "public") else schema
