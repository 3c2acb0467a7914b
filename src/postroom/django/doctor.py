"""Lets ``postroom doctor`` report migrations that have not been applied."""

from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING, Final

from django.apps import apps
from django.db import connections, router

from postroom.base.finding import Finding
from postroom.base.formatting import clipped, counted, first_line
from postroom.base.system.threads import in_background
from postroom.extend import Extension

from .outbox import is_missing

if TYPE_CHECKING:
    from postroom.extend import Broker

TIMEOUT: Final = 10.0
"""Seconds for loading the migrations and asking one database."""


class Migrations(Extension):
    """An unapplied migration of Postroom's apps is a problem. One of another app is a warning, because it may be
    meant to follow the deploy."""

    def diagnose(self, broker: "Broker | None") -> Iterator[Finding]:
        if broker is None:  # Django's system checks must work without the database
            return
        try:
            for alias, labels in _apps_by_database().items():
                yield from in_background(partial(_diagnose_database, alias, labels)).result(TIMEOUT)
        except Exception as error:  # noqa: BLE001 - routers and migrations are the application's code
            why = f"no answer within {TIMEOUT:g} s" if isinstance(error, TimeoutError) else first_line(str(error))
            yield Finding.warning("migrations", f"they were not checked: {why}", "manage.py showmigrations")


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
    from django.db.migrations.loader import MigrationLoader  # only the doctor needs it

    with closing(connections[alias]) as connection:
        loader = MigrationLoader(None if is_missing(alias) else connection)
    applied = loader.applied_migrations
    missing = sorted(key for key in loader.graph.nodes if key[0] in labels and key not in applied)
    if not missing:
        return []
    is_ours = any(apps.get_app_config(label).name.startswith("postroom.") for label, _ in missing)
    names = clipped(", ".join(map(".".join, missing)), 200)
    what = f"database {alias!r} has {counted(len(missing), 'unapplied migration')}: {names}"
    level = Finding.problem if is_ours else Finding.warning
    return [level("migrations", what, f"manage.py migrate --database {alias}")]
