"""An event from a committed transaction arrives, whatever happens to the process that published it."""

import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from postroom.brokers.base import Broker
from postroom.brokers.connect import connect
from testbed.database import Database
from testbed.rabbit import RabbitNode
from testbed.waiting import eventually
from tests.containers import in_container
from tests.django.outbox_scripts import BROKER_DOWN, HEAD
from tests.django.sites import PROJECT, Site

on_postgres = pytest.mark.parametrize(
    "database", [pytest.param("postgres", marks=pytest.mark.postgres)], indirect=True
)
on_sqlite = pytest.mark.parametrize("database", ["sqlite"], indirect=True)
RELAY = (str(PROJECT / "manage.py"), "postroom", "relay")


class Shop(Site):
    """The project on a database."""

    def __init__(self, data: Path, database: Database) -> None:
        super().__init__(data)
        self.env |= {
            "PROJECT_DATABASES": json.dumps({"default": database.django}),
            "DJANGO_SETTINGS_MODULE": "conf.settings",
        }
        self.broker: Broker = connect(f"sqlite:///{data}/postroom.db")

    def runs(self, script: str, **env: str) -> str:
        """A process of the project's, to its end."""
        result = self.python("-c", HEAD + script, env=env)
        assert result.returncode == 0, result.stderr
        return result.stdout

    def invited(self) -> list[str]:
        """Those whose invites wait, in order."""
        return [json.loads(message.body)["email"] for message in self.broker.peek("invites", 10_000)]

    def relays_until(self, count: int) -> None:
        """A relay runs until so many invites wait."""
        with self.running(sys.executable, *RELAY, cwd=self.data):
            eventually(lambda: len(self.invited()) >= count)


@pytest.fixture
def shop(tmp_path: Path, database: Database, migrated_file: Path) -> Iterator[Shop]:
    new_shop = Shop(tmp_path, database)
    if database.kind == "sqlite":
        shutil.copy(migrated_file, database.django["NAME"])
    else:
        new_shop.manage("migrate", "-v0")
    yield new_shop
    new_shop.broker.close()


@pytest.mark.medium
@pytest.mark.parametrize(
    "database",
    [
        "sqlite",
        pytest.param("postgres", marks=pytest.mark.postgres),
        pytest.param("mariadb", marks=pytest.mark.mariadb),
    ],
    indirect=True,
)
def test_what_is_committed_is_published_by_its_own_process(shop: Shop) -> None:
    shop.runs(
        """
with transaction.atomic():
    Guest.objects.create(email="a@x")
    invite("a@x", headers={"tenant": "ada"})
    try:
        with transaction.atomic():
            queue_json_publish_many("invites", [{"email": "no@x"}] * 3)
            raise ValueError
    except ValueError:
        pass
    with transaction.atomic():
        invite("b@x")
try:
    with transaction.atomic():
        invite("no@x")
        raise ValueError
except ValueError:
    pass
with transaction.atomic():
    queue_json_publish("visits", "now", outbox=False)
    transaction.set_rollback(True)
for number in range(50):  # one after the other, whichever way they take
    with transaction.atomic():
        invite(f"{2 * number}@x")
    invite(f"{2 * number + 1}@x")
"""
    )
    assert shop.invited() == ["a@x", "b@x", *(f"{number}@x" for number in range(100))]
    assert shop.broker.peek("invites", 1)[0].headers == {"tenant": "ada"}
    assert [message.body for message in shop.broker.peek("visits", 10)] == [b'"now"']


@on_postgres
def test_the_outbox_works_where_all_statements_are_prepared(shop: Shop, database: Database) -> None:
    options = {"prepare_threshold": 0, "server_side_binding": True}
    shop.env["PROJECT_DATABASES"] = json.dumps({"default": {**database.django, "OPTIONS": options}})
    shop.runs("with transaction.atomic():\n    invite('a@x')")
    assert shop.invited() == ["a@x"]


@pytest.mark.medium
@on_sqlite
def test_what_is_published_after_a_commit_comes_after_it(shop: Shop) -> None:
    shop.runs(
        """
with transaction.atomic():
    transaction.on_commit(lambda: invite("2@x"))  # called before whatever else was to be done on this commit
    invite("1@x")
def fail():
    raise ValueError
try:
    with transaction.atomic():
        transaction.on_commit(fail)
        invite("3@x")
except ValueError:
    invite("4@x")
transaction.set_autocommit(False)
invite("5@x")
transaction.commit()
transaction.set_autocommit(True)
invite("6@x")
"""
    )
    assert shop.invited() == [f"{number}@x" for number in range(1, 7)]


@pytest.mark.medium
@on_sqlite
def test_waiting_for_what_was_committed_is_part_of_the_time_for_a_publish(shop: Shop) -> None:
    most = shop.runs(
        """
import time
from postroom.brokers.sqlite.broker import SQLiteBroker
publish = SQLiteBroker.publish
def slow_for_the_courier(self, queue, messages, delay, timeout):
    if threading.current_thread() is threading.main_thread():
        print(time.monotonic() - began + timeout)
    else:
        time.sleep(1.5)
    publish(self, queue, messages, delay, timeout)
SQLiteBroker.publish = slow_for_the_courier
with transaction.atomic():
    invite("1@x")
began = time.monotonic()
invite("2@x")
""",
        POSTROOM_PUBLISH_TIMEOUT="20",
    )
    assert 19.9 < float(most) < 21  # and not 1.5 s more
    assert shop.invited() == ["1@x", "2@x"]


@pytest.mark.slow
@on_postgres
def test_one_session_keeps_its_order_beside_others(shop: Shop) -> None:
    shop.runs(
        """
over = threading.Event()
def noise():
    while not over.is_set():
        with transaction.atomic():
            invite("noise@x")
    connection.close()
threads = [threading.Thread(target=noise) for _ in range(3)]
[thread.start() for thread in threads]
for number in range(100):
    with transaction.atomic():
        invite(f"{2 * number}@x")
    invite(f"{2 * number + 1}@x")
over.set()
[thread.join() for thread in threads]
"""
    )
    assert [email for email in shop.invited() if email != "noise@x"] == [f"{number}@x" for number in range(200)]


@pytest.mark.slow
@on_postgres
def test_a_relay_publishes_what_a_killed_process_left(shop: Shop) -> None:
    script = """
for number in range(5):
    with transaction.atomic():
        invite(f"{number}@x")
with transaction.atomic():
    invite("no@x")
    os.kill(os.getpid(), signal.SIGKILL)
"""
    result = shop.python("-c", HEAD + script, env=BROKER_DOWN)
    assert result.returncode == -signal.SIGKILL, result.stderr
    assert shop.invited() == []
    shop.relays_until(5)
    assert shop.invited() == [f"{number}@x" for number in range(5)]


@pytest.mark.slow
@on_sqlite
def test_a_process_that_ends_leaves_the_rest_to_a_relay(shop: Shop) -> None:
    shop.runs("with transaction.atomic():\n    invite('a@x')", **BROKER_DOWN)
    assert shop.invited() == []
    shop.relays_until(1)


@pytest.mark.medium
@pytest.mark.rabbitmq
@on_sqlite
@pytest.mark.parametrize("before", ["", "invite('a@x', outbox=False)\n"], ids=["not connected yet", "connected"])
def test_a_process_that_ends_at_once_has_still_published_to_rabbitmq(
    shop: Shop, database: Database, rabbit_node: RabbitNode, before: str
) -> None:
    shop.runs(before + "with transaction.atomic():\n    invite('b@x')", POSTROOM_BROKER=rabbit_node.url)
    with closing(database.connect()) as connection:
        assert connection.execute("SELECT COUNT(*) FROM postroom_outbox").fetchone() == (0,)


@pytest.mark.slow
@on_sqlite
def test_forks_beside_the_background_relay_lose_no_event(shop: Shop) -> None:
    """Its thread uses SQLite, whose mutexes a child would inherit as they just are: locked for good."""
    shop.runs(
        """
import sqlite3, time
for number in range(40):
    with transaction.atomic():
        invite(f"{number}@x")
    time.sleep(number % 20 / 5000)  # somewhere in the background relay's work
    child = os.fork()
    if child == 0:
        signal.alarm(20)
        for _ in range(20):
            sqlite3.connect(":memory:").execute("SELECT 1")
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0, number
"""
    )
    assert shop.invited() == [f"{number}@x" for number in range(40)]


@pytest.mark.slow
@on_sqlite
def test_a_fork_right_after_the_first_commit_inherits_no_database(shop: Shop) -> None:
    """As in a server that publishes before it forks its workers. A child with an open connection of its parent's can
    delete the log that others write to."""
    shop.runs(
        """
import time
delays = [number / 1000 for number in range(20)]
os.register_at_fork(before=lambda: time.sleep(delay))  # the courier's thread starts meanwhile
delay = 0
for each in delays:
    server = os.fork()
    if server == 0:
        with transaction.atomic():
            invite("server@x")
        connection.close()
        delay = each
        worker = os.fork()
        if worker == 0:
            files = [os.path.realpath(f"/proc/self/fd/{name}") for name in os.listdir("/proc/self/fd")]
            os._exit(os.path.realpath(connection.settings_dict["NAME"]) in files)
        os._exit(os.waitpid(worker, 0)[1] != 0)
    assert os.waitpid(server, 0)[1] == 0, each
"""
    )


@pytest.mark.slow
@on_sqlite
def test_forks_threads_and_manual_transactions_all_publish(shop: Shop) -> None:
    shop.runs(
        """
with transaction.atomic():
    invite("parent@x")
connection.close()
child = os.fork()
if child == 0:
    with transaction.atomic():
        invite("child@x")
    sys.exit()
assert os.waitpid(child, 0)[1] == 0
def work(name):
    with transaction.atomic():
        invite(name)
    connection.close()
threads = [threading.Thread(target=work, args=(f"thread{number}@x",)) for number in range(8)]
[thread.start() for thread in threads]
[thread.join() for thread in threads]
"""
    )
    assert sorted(shop.invited()) == sorted(["parent@x", "child@x", *(f"thread{number}@x" for number in range(8))]), (
        "each once"
    )
    shop.runs(
        """
transaction.set_autocommit(False)
invite("no@x")
transaction.rollback()
invite("hand@x")
transaction.commit()
"""
    )
    shop.relays_until(11)
    assert shop.invited()[-1] == "hand@x"


@pytest.mark.medium
@on_sqlite
def test_an_unmigrated_or_unknown_database_gets_a_clear_error(tmp_path: Path, database: Database) -> None:
    shop = Shop(tmp_path, database)
    result = shop.python("-c", HEAD + "with transaction.atomic():\n    invite('a@x')")
    assert result.returncode == 1
    assert result.stderr.strip().splitlines()[-1] == (
        "postroom.errors.OutboxError: database 'default' has no outbox for the job of queue 'invites': "
        "`manage.py migrate --database default` creates it"
    )
    result = shop.python("-c", HEAD + "invite('a@x', using='elsewhere')")
    assert "using='elsewhere' names no database of DATABASES; there are default, other" in result.stderr


ENQUEUING_MIGRATION = """
from django.db import migrations
from postroom import queue_json_publish
class Migration(migrations.Migration):
    dependencies = [%s]
    operations = [migrations.RunPython(lambda *_: queue_json_publish("invites", {"email": "a@x"}))]
"""


@pytest.mark.slow
@on_sqlite
def test_a_migration_that_enqueues_too_early_is_told_its_dependency(tmp_path: Path, database: Database) -> None:
    shop = Shop(tmp_path, database)
    migration = tmp_path / "early/migrations/0001_initial.py"
    migration.parent.mkdir(parents=True)
    migration.with_name("__init__.py").touch()
    script = f"import sys; sys.path.append({str(tmp_path)!r})" + HEAD
    script += "from django.core.management import call_command; call_command('migrate')"
    dependency = '("postroom", "0003_results")'

    migration.write_text(ENQUEUING_MIGRATION % "")
    result = shop.python("-c", script, env={"PROJECT_APPS": "early"})
    assert result.stderr.strip().endswith(f"add {dependency} to its dependencies")

    migration.write_text(ENQUEUING_MIGRATION % dependency)
    result = shop.python("-c", script, env={"PROJECT_APPS": "early"})
    assert result.returncode == 0, result.stderr
    assert shop.invited() == ["a@x"]


@pytest.mark.slow
@on_postgres
def test_other_relays_take_over_from_a_killed_one(shop: Shop) -> None:
    shop.runs(
        "with transaction.atomic():\n    queue_json_publish_many('invites', [{'email': 'a@x'}] * 5000)", **BROKER_DOWN
    )
    relays = [
        subprocess.Popen([sys.executable, *RELAY], cwd=shop.data, env=shop.env, stderr=subprocess.DEVNULL)
        for _ in range(2)
    ]
    try:
        eventually(lambda: bool(shop.broker.figures("invites").ready))
        os.kill(relays[0].pid, signal.SIGKILL)
        eventually(lambda: shop.broker.figures("invites").ready >= 5000)
        # Those that the killed one was at may come twice.
        eventually(lambda: len({message.id for message in shop.broker.peek("invites", 10_000)}) == 5000)
    finally:
        for relay in relays:
            relay.kill()
            relay.wait()


@pytest.mark.medium
@on_sqlite
def test_cancelling_is_part_of_the_transaction(shop: Shop) -> None:
    output = shop.runs(
        """
from postroom import cancel_event
class No(Exception): pass
ids = {name: invite(name, delay=3600) for name in ("kept", "cancelled", "now")}
print(cancel_event("invites", ids["now"]), cancel_event("invites", ids["now"]))
with transaction.atomic():
    print(cancel_event("invites", ids["cancelled"]))
    print(cancel_event("invites", invite("published here", delay=3600)))
try:
    with transaction.atomic():
        cancel_event("invites", ids["kept"])
        raise No
except No:
    pass
with transaction.atomic():
    event = invite("after the commit", delay=3600)
print(cancel_event("invites", event))
"""
    )
    assert output.split() == ["True", "False", "None", "None", "True"]
    eventually(lambda: len(shop.broker.peek_delayed("invites", 9)) == 1)
    ((_, left),) = shop.broker.peek_delayed("invites", 9)
    assert json.loads(left.body)["email"] == "kept"


@pytest.mark.slow
@on_sqlite
def test_without_a_broker_nothing_overtakes_what_was_committed(shop: Shop) -> None:
    output = shop.runs(
        """
from postroom import cancel_event
from postroom.errors import BrokerError
with transaction.atomic():
    event = invite("first", delay=3600)
for act in lambda: invite("second"), lambda: cancel_event("invites", event):
    try:
        act()
    except BrokerError as error:
        print(error)
""",
        **BROKER_DOWN,
    )
    published, cancelled = output.splitlines()
    assert "would overtake others that wait in the outbox" in published
    assert cancelled.startswith("invites: ")
    assert "cannot be cancelled now" in cancelled


@pytest.mark.slow
@pytest.mark.parametrize("journal", ["wal", "delete"])
def test_a_database_whose_log_other_containers_do_not_see(journal: str, tmp_path: Path) -> None:
    """With the file alone mounted, what it commits would be lost with the container."""
    app = tmp_path / "app"
    app.mkdir()
    for file in (app / "postroom.db", tmp_path / "shared.db"):
        file.touch()
    script = f"""
import sys
import django
from django.conf import settings
from django.core.management import call_command
from django.db import transaction
database = {{"ENGINE": "django.db.backends.sqlite3", "NAME": sys.argv[1]}}
database["OPTIONS"] = {{"init_command": "PRAGMA journal_mode = {journal}", "transaction_mode": "IMMEDIATE"}}
settings.configure(DATABASES={{"default": database}}, INSTALLED_APPS=["postroom.django"], USE_TZ=True,
                   BASE_DIR="/", POSTROOM={{"BROKER": "memory://"}})
django.setup()
call_command("migrate", verbosity=0)
from postroom import Queue, queue_json_publish
from postroom.errors import OutboxError
from postroom.operate.events.outbox import read_outboxes
from postroom.core.relay.sources import sources
try:
    with transaction.atomic():
        queue_json_publish(Queue("mails", int), 1)
    print("published")
except OutboxError as error:
    print(error)
outbox = read_outboxes(sources())[0]
print(bool(outbox.error))
print(outbox.risk)
"""
    output, bad, risk = in_container('mount --bind "$shared" "$app/postroom.db"', app, tmp_path / "shared.db", script)
    assert "postroom.db is mounted by itself" in risk
    assert bad == str(journal == "wal")
    assert output == ("published" if journal == "delete" else f"database 'default': {risk}")
