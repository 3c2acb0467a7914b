"""``BROKER = "database"``: the project's own PostgreSQL is the broker, and a publish is part of its transactions."""

import json
import sys
import threading
from contextlib import closing
from pathlib import Path

import pytest

from postroom.base.wire.message import Message, new_id
from postroom.brokers.connect import connect
from testbed.database import Database
from testbed.pgbouncer import PgBouncer
from testbed.postgres import Postgres
from testbed.waiting import eventually
from tests.django.broker_project import Shop, migrated_database, pytestmark, shop
from tests.django.outbox_scripts import BROKER_DOWN, HEAD
from tests.django.sites import PROJECT

__all__ = ["migrated_database", "pytestmark", "shop"]


def test_migrate_makes_the_tables(shop: Shop) -> None:
    with closing(shop.connect()) as connection, connection.cursor() as cursor:
        cursor.execute("SELECT to_regclass('postroom.events') IS NOT NULL")
        assert cursor.fetchone()[0]
    doctor = shop.python(str(PROJECT / "manage.py"), "postroom", "doctor").stdout
    assert "tables: the schema postroom has them" in doctor
    assert "relay" not in doctor


def test_flush_empties_the_queues_but_its_signal_alone_does_not(shop: Shop) -> None:
    output = shop.runs(
        """
from django.core.management import call_command
from django.core.management.sql import emit_post_migrate_signal
from postroom.core.runtime.runtime import broker
invite("a@x")
emit_post_migrate_signal(0, False, "default")
print(broker().figures("invites").ready)
call_command("flush", interactive=False)
print(broker().figures("invites").ready)
"""
    )
    assert output.split() == ["1", "0"]


def test_its_url_needs_no_relay_either(shop: Shop, database: Database, postgres_server: Postgres) -> None:
    shop.env["PROJECT_BROKER"] = postgres_server.address(str(database.django["NAME"]))
    doctor = shop.python(str(PROJECT / "manage.py"), "postroom", "doctor").stdout
    assert "tables: the schema postroom has them" in doctor
    assert "relay" not in doctor


def test_a_publish_is_a_row_of_the_transaction(shop: Shop) -> None:
    output = shop.runs(
        """
from postroom.core.runtime.runtime import broker
def ready():
    return broker().figures("invites").ready
with transaction.atomic():
    invite("a@x", headers={"tenant": "ada"})
    try:
        with transaction.atomic():
            queue_json_publish_many("invites", [{"email": "no@x"}] * 3)
            raise ValueError
    except ValueError:
        pass
    with transaction.atomic():
        invite("b@x")
    print(ready())
print(ready())
with transaction.atomic():
    queue_json_publish_many("invites", [{"email": f"{number}@x"} for number in range(1000)])
with transaction.atomic():
    invite("no@x")
    transaction.set_rollback(True)
invite("c@x")
transaction.set_autocommit(False)
invite("no@x")
transaction.rollback()
invite("d@x")
transaction.commit()
sys.stdout.flush()
os._exit(0)  # nothing is left to do
"""
    )
    assert output.split() == ["0", "2"]
    assert shop.invited() == ["a@x", "b@x", *(f"{number}@x" for number in range(1000)), "c@x", "d@x"]
    assert shop.broker.peek("invites", 1)[0].headers == {"tenant": "ada"}
    assert shop.in_outbox() == 0


def test_a_delayed_event_is_due_by_the_servers_clock(shop: Shop) -> None:
    shop.runs("with transaction.atomic():\n    invite('a@x', delay=3600)")
    ((seconds, event),) = shop.broker.peek_delayed("invites", 9)
    assert 3500 < seconds <= 3600
    assert json.loads(event.body) == {"email": "a@x"}


def test_an_entry_of_a_stream_is_part_of_the_transaction_too(shop: Shop) -> None:
    output = shop.runs(
        """
from postroom.core.runtime.runtime import broker
from postroom.core.publish.publish import send_messages
from postroom.base.wire.message import Message, new_id
first = broker().newest("things.stream").message.id
event = Message(new_id(), b"1", {}, 0.0)
with transaction.atomic():
    send_messages("things.stream", [event], 0, True, None, None)
    print(broker().newest("things.stream").message.id == first)
print(broker().newest("things.stream").message.id == event.id)
"""
    )
    assert output.split() == ["True", "True"]
    assert shop.in_outbox() == 0


def test_consumers_are_woken_after_the_commit(shop: Shop, database: Database) -> None:
    output = shop.runs(
        """
listener = connection.copy()
with listener.cursor() as cursor:
    cursor.execute("LISTEN postroom")
def heard(seconds):
    return [each.payload.split()[0] for each in listener.connection.notifies(timeout=seconds, stop_after=1)]
invite("now@x")
print(heard(60))
with transaction.atomic():
    invite("a@x")
    print(heard(0.2))
print(heard(60))
with transaction.atomic():
    invite("soon@x", delay=1)
print(heard(60))
"""
    )
    assert output.splitlines() == ["['invites']", "[]", "['invites']", "['due']"]


def test_a_burst_of_commits_is_announced_whole_in_few_notifications(shop: Shop, database: Database) -> None:
    output = shop.runs(
        """
listener = connection.copy()
with listener.cursor() as cursor:
    cursor.execute("LISTEN postroom")
with transaction.atomic():
    for number in range(100):
        invite(f"{number}@x")
counts = []
for notification in listener.connection.notifies(timeout=60):
    counts.append(int(notification.payload.split()[1]))
    if sum(counts) >= 100:
        break
print(sum(counts), len(counts) < 50)
"""
    )
    assert output.split() == ["100", "True"]


@pytest.mark.slow
def test_what_an_earlier_broker_has_not_got_goes_first(shop: Shop) -> None:
    shop.runs("for number in range(3):\n    with transaction.atomic():\n        invite(f'{number}@x')", **BROKER_DOWN)
    assert shop.in_outbox() == 3
    shop.runs("with transaction.atomic():\n    invite('3@x')\nwith transaction.atomic():\n    invite('4@x')")
    eventually(lambda: len(shop.invited()) == 5)
    assert shop.invited() == [f"{number}@x" for number in range(5)]
    shop.runs("with transaction.atomic():\n    invite('5@x')")
    assert (len(shop.invited()), shop.in_outbox()) == (6, 0)


@pytest.mark.slow
def test_order_is_kept_if_the_first_publish_has_a_role_with_few_privileges(
    shop: Shop, database: Database, postgres_server: Postgres
) -> None:
    name = str(database.django["NAME"])
    shop.runs("with transaction.atomic():\n    invite('0@x')", **BROKER_DOWN)
    postgres_server.execute(f'CREATE ROLE "{name}"; GRANT INSERT ON postroom_outbox TO "{name}"', name)
    shop.runs(
        f"""
with transaction.atomic():
    connection.cursor().execute('SET LOCAL ROLE "{name}"')
    queue_json_publish("visits", "visitor")
for number, role in enumerate(["NONE", '"{name}"'] * 3, 1):
    with transaction.atomic():
        connection.cursor().execute(f"SET LOCAL ROLE {{role}}")
        invite(f"{{number}}@x")
"""
    )
    assert shop.invited() == [f"{number}@x" for number in range(7)]
    postgres_server.execute(f'DROP OWNED BY "{name}"; DROP ROLE "{name}"', name)


@pytest.mark.slow
@pytest.mark.parametrize("flags", [(), ("--in-process",)], ids=["executors", "in process"])
def test_consumers_publish_what_waits_in_the_outbox(shop: Shop, flags: tuple[str, ...]) -> None:
    """Nobody publishes again, and no relay runs."""
    shop.runs("for number in range(3):\n    with transaction.atomic():\n        invite(f'{number}@x')", **BROKER_DOWN)
    manage = str(PROJECT / "manage.py")
    assert "outbox default: 3 jobs are waiting" in (doctor := shop.python(manage, "postroom", "doctor").stdout)
    assert "next step: manage.py postroom worker, which empties the outbox" in doctor
    assert "relay" not in doctor
    checked = shop.python(manage, "postroom", "check", "outbox").stdout
    assert "OK: invites: 3 jobs are waiting in the outbox of default" in checked
    assert "no relay" not in checked
    with shop.running(sys.executable, manage, "process_queue", "--queue", "visits", *flags, cwd=shop.data):
        eventually(lambda: shop.in_outbox() == 0)
    assert shop.invited() == [f"{number}@x" for number in range(3)]


@pytest.mark.slow
def test_the_environment_can_name_it(shop: Shop) -> None:
    shop.env |= {"POSTROOM_BROKER": "database", "PROJECT_BROKER": "memory://"}
    shop.broker.publish("invites", [Message(new_id(), b"{}", {}, 1.0)], 0, 30)
    with shop.running(sys.executable, str(PROJECT / "manage.py"), "postroom", "run", cwd=shop.data):
        eventually(lambda: "run: manage.py postroom dead show invites" in (shop.data / "log").read_text())
    assert "django is imported" in shop.python("-m", "postroom", "doctor", "--app", "django").stdout


def test_cancelling_is_part_of_the_transaction(shop: Shop) -> None:
    output = shop.runs(
        """
from postroom import cancel_event
ids = {name: invite(name, delay=3600) for name in ("kept", "cancelled")}
with transaction.atomic():
    print(cancel_event("invites", ids["cancelled"]))
    print(cancel_event("invites", invite("published here", delay=3600)))
with transaction.atomic():
    cancel_event("invites", ids["kept"])
    transaction.set_rollback(True)
"""
    )
    assert output.split() == ["None", "None"]
    eventually(lambda: len(shop.broker.peek_delayed("invites", 9)) == 1)
    assert json.loads(shop.broker.peek_delayed("invites", 9)[0][1].body)["email"] == "kept"


def test_move_takes_jobs_out_of_the_projects_database(shop: Shop) -> None:
    shop.runs("invite('a@x')\ninvite('b@x', delay=3600)")
    shop.env["PROJECT_BROKER"] = "sqlite:///postroom.db"
    assert "2 jobs and 0 dead letters moved" in shop.manage("postroom", "move", "--from", "database")
    assert shop.invited() == []


def test_another_database_has_its_outbox(shop: Shop, database: Database, postgres_server: Postgres) -> None:
    """A copy has all tables, also the broker's."""
    copy = f"{database.django['NAME']}_copy"
    shop.broker.close()
    postgres_server.execute(f'CREATE DATABASE "{copy}" TEMPLATE "{database.django["NAME"]}"')
    try:
        shop.databases({"default": database.django, "other": {**database.django, "NAME": copy}})
        shop.runs("with transaction.atomic(using='other'):\n    invite('a@x')")
        eventually(lambda: shop.invited() == ["a@x"])
        copied = connect(postgres_server.address(copy))
        assert copied.peek("invites", 9) == []
        copied.close()
    finally:
        postgres_server.drop(copy)


def test_events_bypass_the_outbox_behind_a_pooler(shop: Shop, database: Database, bouncer: PgBouncer) -> None:
    shop.databases({"default": {**database.django, "PORT": str(bouncer.port)}})
    shop.runs(
        "with transaction.atomic():\n    invite('1@x')\ninvite('2@x')\nwith transaction.atomic():\n    invite('3@x')"
    )
    assert (shop.invited(), shop.in_outbox()) == (["1@x", "2@x", "3@x"], 0)


def test_publishing_goes_on_after_a_server_restart(shop: Shop, postgres_server: Postgres) -> None:
    shop.env["RESTART"] = str(shop.data / "restart")
    script = """
import time
from pathlib import Path
with transaction.atomic():
    invite("1@x")
connection.close()
Path(os.environ["RESTART"]).touch()
while Path(os.environ["RESTART"]).exists():
    time.sleep(0.01)
for number in (2, 3, 4):
    with transaction.atomic():
        invite(f"{number}@x")
"""

    def restart() -> None:
        eventually((shop.data / "restart").exists)
        postgres_server.restart()
        (shop.data / "restart").unlink()

    thread = threading.Thread(target=restart)
    thread.start()
    shop.runs(script)
    thread.join()
    eventually(lambda: len(shop.invited()) == 4)
    assert shop.invited() == ["1@x", "2@x", "3@x", "4@x"]


def test_the_url_has_the_connection_settings(shop: Shop, database: Database) -> None:
    engine = {"ENGINE": "django.db.backends.postgresql"}
    shop.databases(
        {
            "default": database.django,
            "login": {
                **engine,
                "NAME": "shop",
                "USER": "a b",
                "PASSWORD": "p@ss/:%",
                "HOST": "db.example",
                "PORT": 6,
            },
            "socket": {**engine, "NAME": "shop", "HOST": "/run/pg", "OPTIONS": {"pool": True, "sslmode": "disable"}},
            "hosts": {**engine, "NAME": "shop", "HOST": "db1,db2", "PORT": "1,2"},
            "service": {**engine, "OPTIONS": {"service": "jobs", "assume_role": "shop owner"}},
        }
    )
    output = shop.runs(
        """
from postroom.core.runtime.runtime import current
url_of_database = current().configuration.url_of_database
for alias in "login", "socket", "hosts", "service":
    print(url_of_database(f"database:{alias}")[0])
"""
    )
    assert output.split() == [
        "postgresql://a%20b:p%40ss%2F%3A%25@db.example:6/shop",
        "postgresql:///shop?sslmode=disable&host=%2Frun%2Fpg",
        "postgresql:///shop?host=db1%2Cdb2&port=1%2C2",
        "postgresql:///?service=jobs&options=-c%20role%3Dshop%5C%20owner",
    ]


def test_options_that_are_none_are_left_out(shop: Shop, database: Database) -> None:
    shop.databases({"default": {**database.django, "OPTIONS": {"sslmode": None, "sslrootcert": None}}})
    shop.runs("invite('a@x')")
    assert shop.invited() == ["a@x"]


TESTS = """
import pytest
from django.db import connection, transaction
from django.test import TestCase, TransactionTestCase
from postroom import queue_json_publish
from postroom.core.runtime.runtime import broker
from postroom.testing import PostroomMixin
from postroom.base.wire.message import Message, new_id

def invite():
    queue_json_publish("invites", {"email": "a@x"})

def waiting():
    with connection.cursor() as cursor:
        cursor.execute("SELECT count(*) FROM postroom.events")
        return cursor.fetchone()[0]

class RolledBack(TestCase):
    def test_first(self):
        self.test_second()

    def test_second(self):
        assert "test" in connection.settings_dict["NAME"]
        before = waiting()
        with transaction.atomic():
            invite()
        invite()
        assert waiting() == before + 2
        assert broker().figures("invites").ready == before

class InMemory(PostroomMixin, TestCase):
    def test_it(self):
        before = waiting()
        with transaction.atomic():
            invite()
        assert [each.email for each in self.published("invites")] == ["a@x"]
        assert waiting() == before

class Committed(TransactionTestCase):
    def test_first(self):
        self.test_second()

    def test_second(self):
        figures = broker().figures("invites")
        assert (figures.ready, figures.delayed, figures.dead) == (0, 0, 0)
        invite()
        with transaction.atomic():
            invite()
        queue_json_publish("invites", {"email": "a@x"}, delay=60)
        broker().add_dead("invites", [Message(new_id(), b"{}", {}, 0.0)])
        assert waiting() == 2
"""


@pytest.mark.parametrize(
    "words", [["manage.py", "test", "--parallel", "2"], ["-m", "pytest"]], ids=["Django", "pytest"]
)
def test_its_tests_have_a_broker_of_their_own(shop: Shop, words: list[str]) -> None:
    project = shop.data / "tests"
    project.mkdir()
    (project / "test_publishing.py").write_text(TESTS)
    if words[0] == "-m":
        words = [*words, "-o", "addopts=-q -p no:cacheprovider -p no:asyncio", str(project)]
    else:
        words = [str(PROJECT / "manage.py"), *words[1:], str(project)]
    result = shop.python(*words, cwd=PROJECT)
    assert result.returncode == 0, result.stdout + result.stderr
    assert "5 passed" in result.stdout or "Ran 5 tests" in result.stderr
    assert shop.invited() == []


@pytest.mark.parametrize(
    ("broker", "said"),
    [
        ("database:other", "must be PostgreSQL, and DATABASES['other'] is SQLite: write \"sqlite:///postroom.db\""),
        ("database:replica", "names no database of DATABASES; there are default, other"),
    ],
)
def test_a_database_that_cannot_be_the_broker_is_refused(shop: Shop, broker: str, said: str) -> None:
    shop.env["PROJECT_BROKER"] = broker
    result = shop.python(str(PROJECT / "manage.py"), "check")
    assert said in result.stderr


@pytest.mark.parametrize("has_outbox", [False, True])
def test_set_limits_joins_the_transaction(shop: Shop, tmp_path: Path, has_outbox: bool) -> None:
    url = f"sqlite:///{tmp_path}/broker.db"
    shop.runs(
        """
from asgiref.sync import async_to_sync
from postroom import Queue
partner = Queue("partner", limit=2, limit_by="tenant")
for ending in ("rollback", "commit"):
    with transaction.atomic():
        partner.set_limits(key=ending, limit=10)
        async_to_sync(partner.aset_limits)(key=ending, paused=True)
        transaction.set_rollback(ending == "rollback")
""",
        PROJECT_BROKER=url if has_outbox else "database",
    )
    with closing(connect(url) if has_outbox else shop.broker) as broker:
        assert broker.controls is not None
        assert [control.key for control in broker.controls.of_queue("partner", 10)] == ["commit", "commit"]
        assert "postroom:controls" not in broker.queues()
    assert shop.in_outbox() == 0


@pytest.mark.slow
def test_a_migration_can_enqueue_on_a_fresh_database(
    tmp_path: Path, database: Database, postgres_server: Postgres
) -> None:
    migration = tmp_path / "early/migrations/0001_initial.py"
    migration.parent.mkdir(parents=True)
    migration.with_name("__init__.py").touch()
    migration.write_text("""
from django.db import migrations
from postroom import queue_json_publish
class Migration(migrations.Migration):
    dependencies = [("postroom", "0003_results")]
    operations = [migrations.RunPython(lambda *_: queue_json_publish("invites", {"email": "a@x"}))]
""")
    script = f"import sys; sys.path.append({str(tmp_path)!r})" + HEAD
    script += "from django.core.management import call_command; call_command('migrate')"
    shop = Shop(tmp_path, database, postgres_server)
    with closing(shop.broker):
        result = shop.python("-c", script, env={"PROJECT_APPS": "early"})
        assert result.returncode == 0, result.stderr
        assert shop.invited() == ["a@x"]
