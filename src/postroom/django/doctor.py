"""Lets ``postroom doctor`` report migrations that have not been applied, and jobs and receivers that workers lack."""

import sys
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING, Final

from django.apps import apps
from django.conf import settings
from django.core.signals import setting_changed
from django.db import connections, router
from django.dispatch import Signal
from django.urls import get_resolver
lazy from django.db.migrations.loader import MigrationLoader

from postroom.base.finding import Finding
from postroom.base.formatting import first_line, pluralize, truncate
from postroom.base.system.threads import in_background
from postroom.base.text.shell import shell_command
from postroom.extend import Extension, assignments

from .discovery import is_project_module, resolve_lazy_imports
from .outbox import is_missing
from .receivers import receivers_of

if TYPE_CHECKING:
    from postroom.extend import Broker

TIMEOUT: Final = 10.0
"""Seconds for loading the migrations and asking one database."""

SIGNAL_MODULES: Final = ("django.db.models.signals", "django.tasks.signals", "django_tasks.signals")
"""The modules whose signals are sent in workers too."""


class Migrations(Extension):
    """An unapplied migration of Postroom's apps is a problem. One of another app is a warning, because it may be
    meant to follow the deploy."""

    def diagnose(self, broker: Broker | None) -> Iterator[Finding]:
        if broker is None:  # Django's system checks must work without the database
            return
        try:
            for alias, labels in _apps_by_database().items():
                yield from in_background(partial(_diagnose_database, alias, labels)).result(TIMEOUT)
        except Exception as error:  # noqa: BLE001 - routers and migrations are the application's code
            reason = f"no answer within {TIMEOUT:g} s" if isinstance(error, TimeoutError) else first_line(str(error))
            yield Finding.warning("migrations", f"they were not checked: {reason}", "manage.py showmigrations")


def _apps_by_database() -> dict[str, set[str]]:
    """Returns the labels of the apps that write to each database. So replicas and foreign databases are left out."""
    labels = defaultdict(set)
    for model in apps.get_models():
        alias = router.db_for_write(model)
        if (
            model._meta.managed
            and router.allow_migrate_model(alias, model)
            and connections[alias].vendor != "unknown"
        ):
            labels[alias].add(model._meta.app_label)
    return labels


def _diagnose_database(alias: str, labels: set[str]) -> list[Finding]:
    with closing(connections[alias]) as connection:
        loader = MigrationLoader(None if is_missing(alias) else connection)
    applied = loader.applied_migrations
    missing = sorted(key for key in loader.graph.nodes if key[0] in labels and key not in applied)
    if not missing:
        return []
    is_ours = any(apps.get_app_config(label).name.startswith("postroom.") for label, _ in missing)
    names = truncate(", ".join(map(".".join, missing)), 200)
    message = f"database {alias!r} has {pluralize(len(missing), 'unapplied migration')}: {names}"
    build_finding = Finding.problem if is_ours else Finding.warning
    return [build_finding("migrations", message, shell_command(t"manage.py migrate --database {alias}"))]


class WebOnlyDeclarations(Extension):
    """Imports the URLconf after the worker's modules, and warns of the jobs and signal receivers that this adds."""

    def diagnose(self, broker: Broker | None) -> Iterator[Finding]:
        if broker is None:  # Django's system checks may have imported the URLconf first.
            return
        if not getattr(settings, "ROOT_URLCONF", None):
            return
        jobs_of_workers = set(_declaring_modules())
        receivers_of_workers = set(_receiving_modules())
        try:
            get_resolver().url_patterns  # noqa: B018 - imports the views
            resolve_lazy_imports()
        except Exception as error:  # noqa: BLE001 - the URLconf is the application's code
            yield Finding.warning("URLconf", f"it cannot be imported: {first_line(str(error))}", "manage.py check")
            return
        for module, job in sorted(set(_declaring_modules()) - jobs_of_workers):
            yield Finding.warning(
                "jobs",
                f"{job} would never run, because only the URLconf imports {module}",
                f"move it to the jobs.py of an installed app, or import {module} there",
            )
        for module, signal in sorted(set(_receiving_modules()) - receivers_of_workers):
            if is_project_module(module):
                yield Finding.warning(
                    "signals",
                    f"{module} has a receiver of {signal} that workers lack, because only the URLconf imports it",
                    f"import {module} in the ready() of its AppConfig",
                )


def _declaring_modules() -> Iterator[tuple[str, str]]:
    """Yields the module that has declared each job, flow or handler, with its name."""
    assigned = assignments()
    companions = {name for assignment in assigned.values() for name in assignment.companions}
    for queue in assigned.keys() - companions:
        for declaration in assigned[queue].jobs.values() or [assigned[queue]]:
            module = declaration.place.module
            yield module.__name__ if module else declaration.target.__module__, declaration.where


def _receiving_modules() -> Iterator[tuple[str, str]]:
    """Yields the module of each receiver, with the name of its signal."""
    for module in sys.modules.keys() & SIGNAL_MODULES:
        for name, signal in vars(sys.modules[module]).items():
            if isinstance(signal, Signal) and signal is not setting_changed:
                for receiver in receivers_of(signal):
                    yield getattr(receiver, "__module__", None) or "", name
