"""Reads and selects the schema of django-tenants. The public schema is "", and so is any schema without that library.

Async code has two schemas: that of its task's ``DatabaseWrapper``, which runs no query, and that of the thread on
which its queries run. The task's counts only if the application has changed it.

The functions import django-tenants themselves, because it loads only in a project that is set up for it. Libraries
such as freezegun would resolve a lazy import in any project.
"""

import asyncio
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from typing import Any, Final

from django.apps import apps
from django.conf import settings
from django.db import DEFAULT_DB_ALIAS, connections

from postroom.base.system.contexts import uninherited

job_tenant: Final[ContextVar[Any]] = uninherited("postroom_tenant_object", default=None)
"""What ``connection.tenant`` is for the running job. It is None outside a job, and without django-tenants."""

_task_database: Final[ContextVar[Any]] = ContextVar("postroom_task_database", default=None)
"""The wrapper on which Postroom has selected the job's tenant for this task."""
_request_database: Final[ContextVar[Any]] = uninherited("postroom_request_database", default=None)
"""The wrapper of the request's thread, on which the middleware of django-tenants selects the tenant."""


def has_schemas() -> bool:
    """Returns whether the project uses django-tenants."""
    return hasattr(settings, "TENANT_MODEL") and apps.is_installed("django_tenants")


def tenant_alias() -> str:
    return getattr(settings, "TENANT_DB_ALIAS", DEFAULT_DB_ALIAS)


def public_name() -> str:
    return getattr(settings, "PUBLIC_SCHEMA_NAME", "public")


def selected_schema() -> str:
    """Returns the schema of django-tenants for which the caller runs, or "" for the public one."""
    if not has_schemas():
        return ""
    if asyncio._get_running_loop() is None:
        return _schema_of(connections[tenant_alias()])
    if (schema := schema_chosen_by_task()) is not None:
        return schema
    return _schema_of(job_tenant.get() or _request_database.get())


def schema_chosen_by_task() -> str | None:
    """Returns the schema that the application has selected on the caller's own wrapper, or None if it has not."""
    database = connections[tenant_alias()]
    initial = _schema_of(job_tenant.get()) if database is _task_database.get() else ""
    schema = _schema_of(database)
    return None if schema == initial else schema


def note_request(**kwargs: Any) -> None:
    """Lets the async code of a request see its schema. This is a receiver of ``request_started``."""
    _request_database.set(connections[tenant_alias()])


def _schema_of(tenant_or_database: Any) -> str:
    schema: str = getattr(tenant_or_database, "schema_name", "")
    return "" if schema == public_name() else schema


def tenant_model() -> Any:
    return apps.get_model(settings.TENANT_MODEL)


def stand_in(schema: str) -> Any:
    """Returns a tenant that has only its schema's name, like that of ``schema_context``."""
    from django_tenants.postgresql_backend.base import FakeTenant

    return FakeTenant(schema or public_name())


def in_schema(schema: str) -> AbstractContextManager[None]:
    """Returns a context manager that selects a schema of django-tenants on this thread, or with "" the public one. It
    does nothing in a project without django-tenants."""
    if not has_schemas() or _schema_of(connections[tenant_alias()]) == schema:
        return nullcontext()
    return _on_thread(stand_in(schema))


@contextmanager
def as_tenant(tenant: Any) -> Iterator[None]:
    """Selects the tenant. On a thread that lasts until the block ends, and in a task until its context is gone."""
    if asyncio._get_running_loop() is None:
        with _on_thread(tenant):
            yield
        return
    # The task gets a wrapper of its own, because other tasks may share the one that it has inherited.
    database: Any = connections.create_connection(tenant_alias())
    database.set_tenant(tenant)
    connections[tenant_alias()] = database
    _task_database.set(database)
    yield


@contextmanager
def _on_thread(tenant: Any) -> Iterator[None]:
    database: Any = connections[tenant_alias()]
    former, includes_public = database.tenant, database.include_public_schema
    try:
        # Each selection clears the cache of content types, so the public schema is not selected twice.
        if _schema_of(tenant) or _schema_of(former):
            database.set_tenant(tenant)
        yield
    finally:
        if database.tenant is not former:
            database.set_tenant(former, includes_public)


def is_per_tenant(app_label: str) -> bool:
    """Returns whether django-tenants gives tenants their own tables of this app."""
    return any(_is_listed(app_label, names) for names in _apps_by_tenant_type().values())


def has_users_per_tenant() -> bool:
    """Returns whether tenants have their own users, so that an id alone names none."""
    if not has_schemas() or not apps.is_installed("django.contrib.auth"):
        return False
    return is_per_tenant(settings.AUTH_USER_MODEL.partition(".")[0])


def schemas_of(app_label: str) -> list[str]:
    """Returns the schemas that have tables of this app. Without django-tenants, that is only ""."""
    if not is_per_tenant(app_label):
        return [""]
    tenant_apps = _apps_by_tenant_type()
    with in_schema(""):
        tenants = list(tenant_model()._base_manager.using(tenant_alias()).order_by("schema_name"))
        existing = existing_schemas([tenant.schema_name for tenant in tenants if _schema_of(tenant)])
    schemas = [
        tenant.schema_name
        for tenant in tenants
        if tenant.schema_name in existing and _is_listed(app_label, tenant_apps.get(_type_of(tenant), ()))
    ]
    return ["", *schemas] if _is_listed(app_label, _shared_apps()) else schemas


def existing_schemas(names: list[str]) -> set[str]:
    with connections[tenant_alias()].cursor() as cursor:
        cursor.execute("SELECT nspname FROM pg_catalog.pg_namespace WHERE nspname::text = ANY(%s::text[])", [names])
        return {name for (name,) in cursor.fetchall()}


def _is_listed(app_label: str, app_names: Any) -> bool:
    from django_tenants.routers import TenantSyncRouter

    return bool(TenantSyncRouter().app_in_list(app_label, app_names))


def _shared_apps() -> Any:
    return settings.TENANT_TYPES[public_name()]["APPS"] if _has_types() else settings.SHARED_APPS


def _apps_by_tenant_type() -> dict[str | None, Any]:
    if not has_schemas():
        return {}
    if not _has_types():
        return {None: settings.TENANT_APPS}
    return {name: options["APPS"] for name, options in settings.TENANT_TYPES.items() if name != public_name()}


def _type_of(tenant: Any) -> str | None:
    return tenant.get_tenant_type() if _has_types() else None


def _has_types() -> bool:
    return getattr(settings, "HAS_MULTI_TYPE_TENANTS", False)
