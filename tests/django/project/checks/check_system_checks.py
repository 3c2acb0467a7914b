"""``manage.py check`` as far as it looks at settings and databases."""

import importlib
import io
import os
import stat
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from django.conf import settings
from django.core.management import CommandError, call_command
from django.db import connection, connections
from django.db.migrations.recorder import MigrationRecorder
from django.test import modify_settings, override_settings
from pytest_django import DjangoDbBlocker

from postroom.core.outbox.heartbeat_files import FOLDER_SUFFIX, HeartbeatFiles
from postroom.core.runtime import runtime
from postroom.operate.health.doctor import diagnose_extensions


def check(*words: str) -> str:
    """What the command says of Postroom, a paragraph each; it succeeds."""
    output = io.StringIO()
    call_command("check", *words, stderr=output)
    return output.getvalue()


def given(**postroom: Any) -> override_settings:
    return override_settings(POSTROOM=postroom)


# Settings --------------------------------------------------------------------------------------------


class OutboxOnlyIn:
    """A router that allows the project's own tables everywhere."""

    def __init__(self, alias: str) -> None:
        self.alias = alias

    def allow_migrate(self, db: str, app_label: str, **hints: Any) -> bool:
        return app_label != "postroom" or db == self.alias


def test_a_database_in_whose_transactions_an_enqueue_would_raise_is_reported() -> None:
    with override_settings(DATABASE_ROUTERS=[OutboxOnlyIn("default")]):
        assert "(postroom.W019) A job cannot be enqueued in a transaction on database 'other'" in check()
    with override_settings(DATABASE_ROUTERS=[OutboxOnlyIn("other")]), pytest.raises(CommandError, match="E007"):
        check()
    with override_settings(DATABASE_ROUTERS=[NothingElsewhere()]):
        assert "postroom." not in check()


def test_nothing_is_found_where_nothing_is_wrong() -> None:
    assert "postroom." not in check()
    with given(BROKER="sqlite:///postroom.db"):
        assert "postroom." not in check("--deploy")


@pytest.mark.parametrize("broker", ["amqp://a@h:port", "amqps://a@h?verify=all", "redis://localhost", "postroom.db"])
def test_an_unreadable_setting_is_an_error(broker: str) -> None:
    with given(BROKER=broker), pytest.raises(CommandError, match=r"POSTROOM: \(postroom.E003\).*\n\tHINT: "):
        check("--deploy")


@pytest.mark.parametrize("broker", ["postgresql", "postgres", "PostgreSQL", "psql", "databse", "databse:other"])
def test_a_misspelled_database_as_broker_gets_a_suggestion(broker: str) -> None:
    with given(BROKER=broker), pytest.raises(CommandError, match=r"E003\) .* did you mean .database.\?"):
        check()


@pytest.mark.parametrize("broker", ["sqlite", "amqp", "amqps", "memory", "a@h:5672"])
def test_a_broker_that_is_not_a_url_is_an_error(broker: str) -> None:
    with (
        given(BROKER=broker),
        pytest.raises(CommandError, match=r"E003\) the setting broker is not a URL: write sqlite:"),
    ):
        check()


@pytest.mark.parametrize(
    ("audiences", "secret", "url"),
    [("shop.live.audiences", "for tests" * 4, ":8001/live/"), (" ", None, "/live/")],
)
def test_live_audiences_from_the_environment_get_the_defaults(audiences: str, secret: str | None, url: str) -> None:
    with override_settings(DEBUG=True, SECRET_KEY="for tests" * 4), pytest.MonkeyPatch.context() as patch:
        patch.setenv("POSTROOM_LIVE_AUDIENCES", audiences)
        with given():
            assert (runtime.settings().live_secret, runtime.settings().live_url) == (secret, url)


@pytest.mark.parametrize("audiences", ["audiences", ".audiences", "conf.settings.nobody"])
def test_live_audiences_that_cannot_be_imported_are_an_error(audiences: str) -> None:
    with (
        given(LIVE_AUDIENCES=audiences, LIVE_SECRET="for tests" * 4),
        pytest.raises(CommandError, match=r"E003\) LIVE_AUDIENCES is .*, which cannot be imported"),
    ):
        check()


@pytest.mark.parametrize(
    ("broker", "found"),
    [
        ("memory://", {"W005"}),
        ("amqps://app@mq1,mq2/prod", set()),
        ("amqp://app@localhost,127.0.0.1,[::1]/prod", set()),
        ("amqp://app@localhost,mq2/prod", {"W008"}),
        ("amqps://app:hidden@mq1/prod", {"W006"}),
        ("amqp://mq1", {"W008", "W009"}),
        ("amqps://guest:guest@mq1", {"W006", "W009"}),
        ("postgresql:///prod", set()),
        ("postgresql://app@db1,localhost/prod", {"W008"}),
        ("postgresql://app@db1/prod?sslmode=require&password=hidden", {"W006"}),
        ("postgresql://app:postgres@[::1]/prod", {"W006", "W009"}),
        ("sqlite:///files/media/postroom.db", {"W010"}),
        ("sqlite:///files/static/postroom.db", {"W010"}),
        ("sqlite:///files/postroom.db", set()),
    ],
)
def test_deploy_checks_report_unsafe_settings(broker: str, found: set[str]) -> None:
    roots = {"MEDIA_ROOT": settings.BASE_DIR / "files/media", "STATIC_ROOT": str(settings.BASE_DIR / "files/static")}
    with given(BROKER=broker), override_settings(**roots):
        check_messages = check("--deploy")
        assert {part.partition(")")[0] for part in check_messages.split("(postroom.")[1:]} == found
        assert check_messages.split("postroom.", 1)[-1].count("HINT: ") >= len(found)
        assert "hidden" not in check_messages
        assert "postroom." not in check()  # only for production


def test_deploy_checks_report_wrong_permissions_of_the_secrets_file(tmp_path: Path) -> None:
    secrets = tmp_path / "secrets.conf"
    with given(BROKER="amqps://app@mq1", SECRETS=secrets):
        assert "(postroom.W007) The secrets file cannot be read: " in check("--deploy")
        secrets.write_text("very secret")
        secrets.chmod(0o604)
        check_messages = check("--deploy")
        assert (
            f"(postroom.W007) Every user may read the secrets in {secrets}.\n\tHINT: chmod o= {secrets}\n"
            in check_messages
        )
        secrets.chmod(stat.S_IRUSR | stat.S_IRGRP)
        assert "postroom." not in check("--deploy")


# Workers ---------------------------------------------------------------------------------------------


def test_wrongly_declared_handlers_are_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also where other code than manage.py runs the checks, and again and again."""
    (tmp_path / "late").mkdir()
    (tmp_path / "late/__init__.py").write_text("")
    (tmp_path / "late/workers.py").write_text(
        "from postroom import Queue, assign_queue\n\nfirst = Queue('first', int)\n\n"
        "@assign_queue(first, timeout=0)\ndef work(event: int) -> None: ...\n"
    )
    monkeypatch.syspath_prepend(str(tmp_path))
    snapshot = runtime.swap(runtime.current().copy())
    try:
        with modify_settings(INSTALLED_APPS={"append": "late"}):
            for _ in range(2):
                with pytest.raises(CommandError, match=r"late\.workers: \(postroom.E001\) queue 'first': timeout"):
                    check()
            (tmp_path / "late/workers.py").write_text("import os\n\nos.environ['NO_SUCH_VARIABLE']\n")
            importlib.invalidate_caches()
            assert "late.workers: (postroom.W001) It cannot be imported here: KeyError: 'NO_SUCH_VARIABLE'" in check()
    finally:
        runtime.swap(snapshot)


# Databases -------------------------------------------------------------------------------------------


def test_transactions_on_sqlite_that_cannot_wait() -> None:
    other = connections["other"].settings_dict
    with override(other, OPTIONS={"timeout": 20}):
        check_messages = check()
        assert "On SQLite database 'other' a transaction that reads before it writes can fail" in check_messages
        assert """In DATABASES['other']: "OPTIONS": {"transaction_mode": "IMMEDIATE"}""" in check_messages
        assert "'default'" not in check_messages
        with override_settings(DATABASE_ROUTERS=["checks.check_system_checks.NothingElsewhere"]):
            assert "postroom." not in check()
        with override(other, NAME=":memory:"):
            assert "postroom." not in check()
    with override(other, OPTIONS={"transaction_mode": "exclusive"}):
        assert "postroom." not in check()


@contextmanager
def override(dictionary: dict[str, Any], **values: Any) -> Iterator[None]:
    before = dict(dictionary)
    dictionary.update(values)
    try:
        yield
    finally:
        dictionary.clear()
        dictionary.update(before)


class NothingElsewhere:
    """A router: all tables are in the default database."""

    def allow_migrate(self, db: str, app_label: str, **hints: Any) -> bool:
        """Whether a table may be there."""
        return db == "default"


@pytest.fixture
def empty(tmp_path: Path, django_db_blocker: DjangoDbBlocker) -> Iterator[None]:
    """The database "other" is an empty file."""
    with django_db_blocker.unblock(), override(connections["other"].settings_dict, NAME=tmp_path / "empty.db"):
        connections["other"].close()
        yield
        connections["other"].close()


LATER = "postroom_relay, postroom_results"


@pytest.mark.medium
@pytest.mark.usefixtures("empty")
def test_a_database_without_the_tables_gets_a_warning() -> None:
    check_messages = check("--database", "other")
    assert f"(postroom.W002) Database 'other' has no postroom_inbox, postroom_outbox, {LATER}: " in check_messages
    assert "HINT: manage.py migrate --database other; " in check_messages
    assert "W002" not in check()  # which connects to none
    with override_settings(DATABASE_ROUTERS=["checks.check_system_checks.NothingElsewhere"]):
        assert "W002" not in check("--database", "other")
    with connections["other"].cursor() as cursor:
        for table in ("postroom_inbox", "postroom_outbox"):
            cursor.execute(f"CREATE TABLE {table} (id integer)")
    assert f"has no {LATER}: " in check("--database", "other")


@pytest.mark.django_db
def test_an_outbox_that_nobody_relays_gets_a_warning() -> None:
    def row(queue: str, age: float) -> None:
        with connection.cursor() as cursor:
            statement = "INSERT INTO postroom_outbox (queue, published, meta, body) VALUES (%s, %s, %s, %s)"
            cursor.execute(statement, [queue, time.time() - age, b"{}", b"{}"])

    def relay(age: float) -> None:
        seen = time.time() - age
        if connection.vendor == "sqlite":
            database = connection.settings_dict["NAME"]
            HeartbeatFiles(str(database), 30).beat("it:1")
            (file,) = Path(f"{database}{FOLDER_SUFFIX}").iterdir()
            os.utime(file, (seen, seen))
            return
        with connection.cursor() as cursor:
            cursor.execute("DELETE FROM postroom_relay")
            cursor.execute("INSERT INTO postroom_relay (name, seen) VALUES (%s, %s)", ["it:1", seen])

    assert "postroom." not in check("--database", "default")
    row("invites", 50)
    assert "postroom." not in check("--database", "default")
    row("visits", 3600)
    check_messages = check("--database", "default")
    assert (
        "(postroom.W003) 2 jobs wait in the outbox of 'default', the oldest for 1 hour, and no relay runs."
        in check_messages
    )
    relay(age=10)
    assert "postroom." not in check("--database", "default")
    relay(age=31)
    assert "W003" in check("--database", "default")
    assert connection.in_atomic_block  # the connection was left as it is


@pytest.mark.django_db(transaction=True, databases="__all__")
@pytest.mark.usefixtures("postroom")
def test_the_doctor_names_unapplied_migrations() -> None:
    def findings() -> list[tuple[str, str]]:
        return [
            (each.level, each.what) for each in diagnose_extensions(runtime.broker()) if each.about == "migrations"
        ]

    assert findings() == []
    recorder = MigrationRecorder(connection)
    name = max(name for app, name in recorder.applied_migrations() if app == "postroom")
    recorder.record_unapplied("postroom", name)
    try:
        assert findings() == [("problem", f"database 'default' has 1 unapplied migration: postroom.{name}")]
    finally:
        recorder.record_applied("postroom", name)
