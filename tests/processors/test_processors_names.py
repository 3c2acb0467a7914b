"""The processors' app labels, templates and URLs do not clash with those of a project."""

import os
import sqlite3
from pathlib import Path

import pytest

from tests import forked

PROCESSORS = ("email", "inbound_mail", "push", "activity", "errors", "slow_queries", "markdown", "presence", "tasks")
OURS = ["postroom.django", "postroom.django.schedules", *(f"postroom.processors.{name}" for name in PROCESSORS)]
OWN = [*PROCESSORS, "schedules", "dashboard"]
SETTINGS = """
from site_.base import *
ALLOWED_HOSTS = ["*"]
ERRORS_KEY = "x"
POSTROOM = {{"BROKER": "memory://"}}
ROOT_URLCONF = "site_.own_urls"
INSTALLED_APPS += {apps}
"""
RELEASED = Path(__file__).parent / "released.sql"
"""A database after the migrations of the first release, with a row in each of Postroom's tables."""


class Site:
    """A project in ``folder``."""

    def __init__(self, folder: Path, apps: list[str]) -> None:
        self.folder = folder
        self._run("-m", "django", "startproject", "site_", ".")
        (folder / "site_/settings.py").rename(folder / "site_/base.py")
        self.install(apps)
        self.write("site_/own_urls.py", "urlpatterns = []\n")

    def install(self, apps: list[str]) -> None:
        self.write("site_/settings.py", SETTINGS.format(apps=apps))

    def write(self, name: str, text: str) -> None:
        file = self.folder / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)

    def manage(self, *words: str) -> str:
        """What it prints."""
        return self._run("manage.py", *words)

    def _run(self, *words: str) -> str:
        env = {name: value for name, value in os.environ.items() if not name.startswith(("POSTROOM", "DJANGO"))}
        result = forked.run(words, self.folder, env)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout


MODELS = """
from django.db import models


class Person(models.Model):  # activity_person
    pass


class Device(models.Model):  # push_device
    pass


class Unsubscribed(models.Model):  # email_unsubscribed
    pass
"""


def own_app(site: Site, name: str) -> None:
    """The app ``own.NAME`` of the project. Some of its tables have the names of ours."""
    site.write(f"own/{name}/__init__.py", "")
    site.write(f"own/{name}/models.py", MODELS)


ONLY_THE_ORIGIN = "[<class 'postroom.django.models.Result'>]"
"""The models that have rows after ``migrate``, which records the database's origin."""


@pytest.mark.slow
@pytest.mark.parametrize("first", ["own", "ours"])
def test_a_project_may_have_apps_of_the_same_names(tmp_path: Path, first: str) -> None:
    own = [f"own.{name}" for name in OWN]
    site = Site(tmp_path, own + OURS if first == "own" else OURS + own)
    for name in OWN:
        own_app(site, name)
    site.manage("makemigrations", *OWN, "--verbosity", "0")
    site.manage("migrate", "--verbosity", "0")
    site.manage("makemigrations", "--check")
    tables = {name for (name,) in sqlite3.connect(tmp_path / "db.sqlite3").execute("SELECT name FROM sqlite_master")}
    assert {f"{name}_device" for name in OWN} < tables
    assert {"activity_page_day", "postroom_push_device", "postroom_activity_person"} < tables
    site.write("count.py", COUNT.replace("not list", "list"))
    assert site.manage("shell", "--verbosity", "0", "-c", "import count").strip() == ONLY_THE_ORIGIN


ROUTER = """
DATABASES["other"] = {{"ENGINE": "django.db.backends.sqlite3", "NAME": BASE_DIR / "other.sqlite3"}}

class Router:
    def db_for_write(self, model, **hints):
        return {own_database!r} if model._meta.app_label == "push" else "default"

    def allow_migrate(self, db, app_label, **hints):
        return db == ({own_database!r} if app_label == "push" else "default")

DATABASE_ROUTERS = [Router()]
"""


@pytest.mark.medium
@pytest.mark.parametrize(("own_database", "table"), [("default", "postroom_push_device"), ("other", "push_device")])
def test_a_table_gets_a_prefix_unless_routers_keep_it_apart(tmp_path, own_database, table):
    site = Site(tmp_path, [*OURS, "own.push"])
    own_app(site, "push")
    with (tmp_path / "site_/settings.py").open("a") as settings:
        settings.write(ROUTER.format(own_database=own_database))
    code = "from postroom.processors.push.models import Device; print(Device._meta.db_table)"
    assert site.manage("shell", "--verbosity", "0", "-c", code).strip() == table
    site.manage("migrate", "postroom_push", "--database", "other")  # It is recorded there, and creates no table.
    site.manage("check", "--database", "other")


@pytest.mark.medium
def test_a_released_database_opens_whole(tmp_path: Path) -> None:
    site = Site(tmp_path, OURS)
    database = sqlite3.connect(tmp_path / "db.sqlite3")
    database.executescript(RELEASED.read_text())
    before = _rows(database)
    site.manage("makemigrations", "--check")
    site.manage("migrate", "--verbosity", "0")
    migrated = sqlite3.connect(":memory:")
    database.backup(migrated)
    assert migrated.execute("SELECT version FROM postroom_schedule").fetchall() == [(None,)]
    migrated.execute("ALTER TABLE postroom_schedule DROP COLUMN version")  # the only column that was added since
    assert before <= _rows(migrated)
    site.write("own/reports/models.py", UNMANAGED)
    site.install([*OURS, "own.reports"])
    site.write("count.py", COUNT)
    assert site.manage("shell", "--verbosity", "0", "-c", "import count").strip() == NEWER


def _rows(database: sqlite3.Connection) -> set[str]:
    """As SQL, with the statements that make the tables, and without SQLite's own counters."""
    return {line for line in database.iterdump() if "sqlite_sequence" not in line}


NEWER = "[<class 'postroom.processors.push.models.Login'>, <class 'postroom.processors.push.models.InFlight'>]"
"""The models that the first release did not have, except ``Result``, in which ``migrate`` records the origin. Their
tables are empty."""
UNMANAGED = """
from django.db import models


class Activity(models.Model):  # reads a table of ours
    class Meta:
        managed = False
        db_table = "user_activity"
"""
COUNT = """
from django.apps import apps
ours = [model for model in apps.get_models() if model.__module__.startswith("postroom.")]
assert len(ours) > 20
print([model for model in ours if not list(model._default_manager.all())])
"""


@pytest.mark.medium
@pytest.mark.parametrize("name", ["activity", "push"])
def test_a_released_database_is_not_mixed_with_a_new_app(tmp_path: Path, name: str) -> None:
    site = Site(tmp_path, [*OURS, f"own.{name}"])
    own_app(site, name)
    site.manage("makemigrations", name, "--verbosity", "0")
    sqlite3.connect(tmp_path / "db.sqlite3").executescript(RELEASED.read_text())
    with pytest.raises(AssertionError, match=r"postroom\.E011"):
        site.manage("migrate")
