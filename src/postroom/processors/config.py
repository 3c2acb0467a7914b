"""The base AppConfig of the processors, which avoids clashes with the project's app labels and table names."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from types import ModuleType
from typing import Any

from django.apps import AppConfig, apps
from django.conf import settings
from django.core import checks
from django.db import connections, router
from django.db.migrations.recorder import MigrationRecorder
from django.db.models import Model

from postroom.django import toolkit

_inspecting_apps = False


class ProcessorConfig(AppConfig):
    """An AppConfig that prefixes its label with ``postroom_`` if an app of the project has the same label. Django
    requires unique labels, and many projects have an app called "activity". Without a clash the short label is kept,
    because databases record the app's migrations under it.

    An ``apps.py`` must import this module and not the class, because Django expects exactly one AppConfig there."""

    default_auto_field = "django.db.models.BigAutoField"
    is_only_shared = False
    """Whether the app must not be in the TENANT_APPS of django-tenants: see the system check postroom.E012."""
    has_rows_of_users = False
    """Whether its rows belong to whoever has a user's id."""

    def __init__(self, app_name: str, app_module: ModuleType | None) -> None:
        if not self.label.startswith("postroom_") and _is_label_taken(self.label, app_name):
            self.label = f"postroom_{self.label}"
        super().__init__(app_name, app_module)

    def ready(self) -> None:
        """Registers the system checks, and prefixes table names that clash with the project's."""
        checks.register(check_names, checks.Tags.database)
        checks.register(check_users)
        for model in self.get_models():
            table = free_table(model._meta.db_table)
            model._meta.db_table = model._meta.original_attrs["db_table"] = table


def _is_label_taken(label: str, app_name: str) -> bool:
    """Returns whether an installed app other than ``app_name`` has this label. It reads INSTALLED_APPS and not the
    app registry, because the configurations of later apps do not exist yet."""
    global _inspecting_apps
    if _inspecting_apps:  # called recursively, by an app that subclasses ProcessorConfig
        return False
    _inspecting_apps = True
    try:
        return any(config.label == label and config.name != app_name for config in _project_app_configs())
    finally:
        _inspecting_apps = False


def _project_app_configs() -> Iterator[AppConfig]:
    for entry in settings.INSTALLED_APPS:
        if not entry.startswith("postroom."):
            with suppress(Exception):  # Django raises the same error when it loads this app
                yield AppConfig.create(entry)


def free_table(name: str) -> str:
    """Returns the name to use for a processor's table, in its model and in its migrations.

    The name gets the prefix ``postroom_`` if a model of the project already uses it, because Django refuses two
    models with one table. No prefix is added if the routers keep the two tables apart."""
    taken = any(
        model._meta.db_table == name and model._meta.managed and not model._meta.proxy and _is_beside_ours(model)
        for model in apps.get_models(include_auto_created=True)
        if not model.__module__.startswith("postroom.")
    )
    return f"postroom_{name}" if taken else name


def _is_beside_ours(project_model: type[Model]) -> bool:
    """Returns whether the table of a project's model is in the same database as a processor's of the same name."""
    if not settings.DATABASE_ROUTERS:
        return True
    name = project_model._meta.db_table
    alias = router.db_for_write(project_model)
    return router.allow_migrate_model(alias, project_model) and any(
        router.db_for_write(model) == alias and router.allow_migrate_model(alias, model)
        for model in apps.get_models()
        if model.__module__.startswith("postroom.") and model._meta.db_table in (name, f"postroom_{name}")
    )


def check_users(**kwargs: Any) -> list[checks.CheckMessage]:
    """Reports an error for each processor that all tenants of django-tenants share, although each has its own users.
    This is the system check postroom.E013."""
    if not toolkit.has_users_per_tenant():
        return []
    processors = [config for config in apps.get_app_configs() if isinstance(config, ProcessorConfig)]
    return [
        checks.Error(
            f"Each tenant has its own users, so {config.name} would mix up those who have the same id.",
            hint=(
                "Remove the app, or list the app of your user model only in SHARED_APPS."
                if config.is_only_shared
                else "Add it to TENANT_APPS, and run migrate_schemas."
            ),
            obj="SHARED_APPS",
            id="postroom.E013",
        )
        for config in processors
        if config.has_rows_of_users and not toolkit.is_per_tenant(config.label)
    ]


def check_names(databases: Sequence[str] | None = None, **kwargs: Any) -> list[checks.CheckMessage]:
    """Reports an error for each processor whose label or table name the project has taken after the processor's
    tables were created in one of the databases. This is the system check postroom.E011."""
    return [
        checks.Error(
            f"Database {alias!r} has tables of {config.name}, and your project now uses {description}.",
            hint="Give your app another label in its AppConfig, or your model another db_table.",
            id="postroom.E011",
        )
        for alias in databases or ()
        for config, description in _name_conflicts(alias)
    ]


def _name_conflicts(alias: str) -> Iterator[tuple[AppConfig, str]]:
    """Yields each processor that was migrated in this database under a label or table name that the project now uses,
    with a description of that name."""
    processors = [config for config in apps.get_app_configs() if isinstance(config, ProcessorConfig)]
    names = {
        config: [
            str(model._meta.db_table) for model in config.get_models() if router.allow_migrate_model(alias, model)
        ]
        for config in processors
    }
    renamed = {
        config: [name for name in table_names if name.startswith("postroom_")]
        for config, table_names in names.items()
    }
    if not any(renamed.values()) and all(config.label == type(config).label for config in processors):
        return
    applied = {app for app, _ in MigrationRecorder(connections[alias]).applied_migrations()}
    with connections[alias].cursor() as cursor:
        tables = set(connections[alias].introspection.table_names(cursor))
    for config in processors:
        default_label = type(config).label
        is_migrated = config.label in applied
        if not is_migrated and default_label in applied and not tables.isdisjoint(names[config]):
            yield config, f"their label {default_label!r}"
        elif is_migrated and not tables.issuperset(renamed[config]):
            yield config, f"the name of their table {renamed[config][0].removeprefix('postroom_')!r}"
