"""Under django-tenants, a job runs in the schema in which it was enqueued."""

import json
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from testbed.database import Database
from testbed.drivers import driver_name
from testbed.postgres import Postgres
from testbed.waiting import eventually
from tests.django.sites import Site

pytestmark = [
    pytest.mark.skipif(driver_name("postgres") != "psycopg", reason="the broker needs psycopg"),
    pytest.mark.postgres,
]

PROJECT = Path(__file__).parent / "tenants_project"
SCHEMAS = ("public", "acme", "zeta")

HEAD = """
import django
django.setup()
from django.db import connection, transaction
from django_tenants.utils import schema_context
from postroom import queue_json_publish, set_tenant
from clients.models import Client, Domain
from shop.celery import *
from shop.jobs import *
from shop.models import Owner
from shop.tasks import *

def sql(statement):
    with connection.cursor() as cursor:
        cursor.execute(statement)
"""
CREATE = """
from django.core.management import call_command
call_command("migrate_schemas", "--shared", verbosity=0)
for schema in ("public", "acme", "zeta"):
    client = Client(schema_name=schema)
    client.save(verbosity=0)
    Domain.objects.create(domain=schema, tenant=client)
    with schema_context(schema):
        Owner.objects.create(name=schema)
"""


class Tenants(Site):
    def __init__(self, data: Path, database: Database) -> None:
        super().__init__(data)
        self.env |= {"PROJECT_DATABASE": json.dumps(database.django), "DJANGO_SETTINGS_MODULE": "settings"}

    def runs(self, script: str) -> str:
        result = self.python("-c", HEAD + script, cwd=PROJECT)
        assert result.returncode == 0, result.stderr
        return result.stdout

    def postroom(self, *words: str) -> str:
        result = self.python("-m", "django", "postroom", *words, cwd=PROJECT)
        assert result.returncode == 0, result.stderr
        return result.stdout + result.stderr

    def work(self) -> str:
        return self.postroom("worker", "--until-empty")

    def places(self, schema: str) -> list[str]:
        """Returns the places that have run for the schema. Asserts that all places of any schema ran in theirs."""
        file = self.data / "notes"
        notes = [line.split("|") for line in file.read_text().splitlines()] if file.exists() else []
        assert [note for note in notes if note[2] != f"{note[0]} {note[0]}"] == []
        return sorted(place for expected, place, _ in notes if expected == schema)


@pytest.fixture(scope="module")
def template(tmp_path_factory: pytest.TempPathFactory, postgres_server: Postgres) -> Iterator[str]:
    Tenants(tmp_path_factory.mktemp("tenants"), postgres_server.create("tenants_template")).runs(CREATE)
    yield "tenants_template"
    postgres_server.drop("tenants_template")


@pytest.fixture
def site(tmp_path: Path, postgres_server: Postgres, template: str) -> Iterator[Tenants]:
    yield Tenants(tmp_path, postgres_server.create("tenants", template))
    postgres_server.drop("tenants")


ENQUEUE_ALL = """
def enqueue_all(schema):
    with schema_context(schema), transaction.atomic():
        for each in (plain, retried, once, parent, waiting, outer, async_flow, plain_task, async_task):
            each.enqueue(schema)
        with set_tenant("shop-7"):
            failing.enqueue(schema)
        event = Validated(schema)
        event.is_published = True
        queue_json_publish("validated", event)
        queue_json_publish("batches", {"schema": schema})
        queue_json_publish("async_batches", {"schema": schema})
        celery_task.delay(schema)
    selecting.enqueue(schema)
"""
PLACES = {
    *("plain", "retry", "once", "validator", "batch", "async batch"),
    *("child", "child without outbox", "child through async_to_sync", "child in a selected schema"),
    *("async", "to_thread", "run_in_executor", "any thread", "child of async", "child of async without outbox"),
    *("on_buried", "async on_buried", "child of on_buried"),
    *("step", "once step", "parallel step", "child flow", "step after a sleep"),
    *("async step", "plain step of an async flow"),
    *("task", "async task", "task_started", "task_finished", "Celery"),
}


@pytest.mark.medium
def test_all_code_of_a_job_runs_in_its_schema(site: Tenants) -> None:
    site.runs(
        f"""{ENQUEUE_ALL}
for schema in {SCHEMAS}:
    enqueue_all(schema)
    with schema_context(schema):
        async_celery_task.delay(schema)
"""
    )
    (site.data / "notes").unlink(missing_ok=True)  # An enqueue validates too.
    log = site.work()
    for schema in SCHEMAS:
        assert set(site.places(schema)) == {*PLACES, "async Celery"}, log


@pytest.mark.slow
def test_a_drain_runs_each_job_in_its_schema_and_restores_the_callers(site: Tenants) -> None:
    site.runs(
        ENQUEUE_ALL
        + f"""
import unittest
from pathlib import Path
from django.conf import settings
from django.test import SimpleTestCase
from postroom.testing import PostroomMixin

class Draining(PostroomMixin, SimpleTestCase):
    databases = {{"default"}}

    def test_it(self):
        for schema in {SCHEMAS}:
            enqueue_all(schema)
        Path(settings.BASE_DIR, "notes").unlink()  # An enqueue validates too.
        with schema_context("zeta"):
            tenant = connection.tenant
            self.drain(raises=False)
            assert connection.tenant is tenant

assert unittest.TextTestRunner().run(Draining("test_it")).wasSuccessful()
"""
    )
    for schema in SCHEMAS:
        assert set(site.places(schema)) == PLACES


@pytest.mark.slow
def test_an_eager_job_runs_in_a_schema_that_its_test_has_not_committed(site: Tenants) -> None:
    site.runs(
        """
import unittest
from django.test import TestCase
from postroom.testing import PostroomMixin

class Eager(PostroomMixin, TestCase):
    eager = True

    def test_it(self):
        sql("CREATE SCHEMA fresh; CREATE TABLE fresh.shop_owner AS SELECT 1 AS id, 'fresh' AS name")
        Client.objects.bulk_create([Client(schema_name="fresh")])
        with schema_context("fresh"):
            tenant = connection.tenant
            parent.enqueue("fresh")
            assert connection.tenant is tenant

assert unittest.TextTestRunner().run(unittest.TestSuite([Eager("test_it")])).wasSuccessful()
"""
    )
    assert site.places("fresh") == ["child", "child through async_to_sync", "child without outbox"]


@pytest.mark.slow
@pytest.mark.parametrize("interface", ["asgi", "wsgi"])
def test_an_async_view_enqueues_for_the_tenant_of_its_request(site: Tenants, interface: str) -> None:
    site.runs(
        f"""
import asyncio, httpx
from django.core.{interface} import get_{interface}_application as application

browser = {{"User-Agent": "Mozilla/5.0 (X11; Linux x86_64; rv:140.0) Gecko/20100101 Firefox/140.0"}}

async def visit_asgi():
    async with httpx.AsyncClient(transport=httpx.ASGITransport(application()), headers=browser) as client:
        return await asyncio.gather(*(client.get(f"http://{{schema}}/enqueue/") for schema in {SCHEMAS}))

async def visit_wsgi():
    client = httpx.Client(transport=httpx.WSGITransport(application()), headers=browser)
    return [await asyncio.to_thread(client.get, f"http://{{schema}}/enqueue/") for schema in {SCHEMAS}]

assert [response.status_code for response in asyncio.run(visit_{interface}())] == [200] * 3
from postroom.processors.activity.record import publish_views
publish_views()
"""
    )
    site.work()
    for schema in SCHEMAS:
        places = ["Celery", "async view", "async view without outbox", "task", "task_finished", "task_started"]
        assert site.places(schema) == places
    views = site.runs(
        f"""
from postroom.processors.activity.models import PageDay
for schema in {SCHEMAS}:
    with schema_context(schema):
        print(sum(day.views for day in PageDay.objects.all()))
"""
    )
    assert views.split() == ["1", "1", "1"]


@pytest.mark.slow
def test_the_jobs_of_a_missing_schema_are_dead_letters_that_can_be_requeued(site: Tenants) -> None:
    ids = site.runs(
        """
for schema in ("acme", "zeta", "acme", "zeta"):
    with schema_context(schema):
        queue_json_publish("batches", {"schema": schema})
        queue_json_publish("async_batches", {"schema": schema})
with schema_context("acme"):
    event = Validated("acme")
    event.is_published = True
    queue_json_publish("validated", event)
    for each in (plain, waiting, outer):
        each.enqueue("acme")
    print(plain_task.enqueue("acme").id, celery_task.apply_async(["acme"], link_error=errback.s()).id)
sql("ALTER SCHEMA acme RENAME TO away")
"""
    ).split()
    (site.data / "notes").unlink(missing_ok=True)
    log = site.work()
    assert site.places("acme") == []
    assert site.places("zeta") == ["async batch", "async batch", "batch", "batch"]
    assert "it was enqueued in the schema 'acme', which does not exist. If its tenant was deleted" in log
    assert "when_buried is not called" in log
    states = site.runs(f"print(plain_task.get_result({ids[0]!r}).status, app.AsyncResult({ids[1]!r}).state)")
    assert states.split() == ["FAILED", "FAILURE"]

    site.runs('sql("ALTER SCHEMA away RENAME TO acme")')
    for queue in ("plain", "outer", "batches"):
        site.postroom("dead", "requeue", queue, "--all")
    site.work()
    steps = ["child flow", "once step", "parallel step", "step", "step after a sleep"]
    assert site.places("acme") == sorted(["batch", "batch", "plain", *steps])


@pytest.mark.slow
def test_a_failing_batch_neither_repeats_nor_buries_the_jobs_of_another_schema(site: Tenants) -> None:
    site.runs(
        """
for schema, more in [("zeta", {}), ("acme", {"fails": ""}), ("zeta", {}), ("acme", {})]:
    with schema_context(schema):
        queue_json_publish("batches", {"schema": schema, **more})
"""
    )
    site.work()
    assert site.places("zeta") == ["batch", "batch"]
    assert site.places("acme") == ["async on_buried", "batch", "child of on_buried", "on_buried"]


@pytest.mark.slow
def test_a_job_whose_tenant_cannot_be_read_is_retried(site: Tenants) -> None:
    site.runs(
        """
with schema_context("acme"):
    plain.enqueue("acme")
    waiting.enqueue("acme")
sql("ALTER TABLE clients_client RENAME TO away")
"""
    )
    site.env["PYTHONPATH"] = str(PROJECT)
    with site.running(sys.executable, "-m", "django", "postroom", "worker", cwd=site.data):
        eventually(lambda: (site.data / "log").read_text().count('"clients_client" does not exist') >= 2)
        assert site.places("acme") == []
        site.runs('sql("ALTER TABLE away RENAME TO clients_client")')
        eventually(lambda: {"plain", "async"} <= set(site.places("acme")))


@pytest.mark.slow
def test_a_request_is_answered_in_its_schema(site: Tenants) -> None:
    site.env["PYTHONPATH"] = str(PROJECT)
    with site.running(sys.executable, "-m", "django", "postroom", "worker", "--queue", "owner", cwd=site.data):
        site.runs(
            """
import pytest
from postroom import queue_json_request
from postroom.errors import PostroomError
with schema_context("acme"):
    assert queue_json_request("owner", 0, timeout=30) == "acme"
with schema_context("gone"), pytest.raises(PostroomError, match="'gone', which does not exist"):
    queue_json_request("owner", 0, timeout=30)
"""
        )


@pytest.mark.slow
def test_a_waiting_job_holds_no_connection(site: Tenants) -> None:
    site.runs('with schema_context("acme"):\n    for _ in range(40): meeting.enqueue(40)')
    site.work()
    assert 0 < int((site.data / "connections").read_text()) < 15


@pytest.mark.slow
def test_the_bundled_apps_keep_the_tenants_apart(site: Tenants) -> None:
    site.runs(
        """
import asyncio, pytest
from asgiref.sync import async_to_sync
from django.contrib import admin
from django.contrib.auth.models import User
from django.core.exceptions import ImproperlyConfigured
from django.test import Client as Browser, RequestFactory
from postroom.django.permission import may_see
from postroom.django.schedules.admin import ScheduleAdmin
from postroom.django.schedules.models import Schedule
from postroom.errors import PostroomError
from postroom.processors.email.notifications import is_subscribed, unsubscribe_link
from postroom.processors.inbound_mail.addresses import address_for
from postroom.processors.push.batcher import Batcher

request = RequestFactory().get("/")
request.user = boss = User(pk=1, is_staff=True, is_superuser=True)
schedules = ScheduleAdmin(Schedule, admin.site)
assert may_see("ERRORS_VISIBLE_TO", boss) and schedules.has_view_permission(request)
with schema_context("acme"):
    assert may_see("ACTIVITY_VISIBLE_TO", boss)
    assert not may_see("ERRORS_VISIBLE_TO", boss) and not schedules.has_view_permission(request)
    with pytest.raises(PostroomError, match="its jobs would run in the public one"):
        Schedule.objects.create(name="daily", queue="plain", every="1d", payload={"schema": "acme"})
    for arguments in ([Owner.objects.get()], [Client.objects.first(), boss]):
        with pytest.raises(ImproperlyConfigured, match="in the schema 'acme'"):
            address_for(*arguments)
    assert address_for(Client.objects.first())
    link = unsubscribe_link("ada@example.com", "news")

assert Browser().post(link, headers={"host": "public"}).status_code == 200
for schema in ("public", "acme", "zeta"):
    with schema_context(schema):
        assert is_subscribed("ada@example.com", "news") == (schema != "acme")

def owners(arguments):
    return [Owner.objects.get().name] * len(arguments)

async def ask(batcher, schema):
    connections["default"] = connections.create_connection("default")
    with schema_context(schema), batcher.in_use():
        return await batcher.call(owners, None)

async def ask_together():
    batcher = Batcher()
    return await asyncio.gather(ask(batcher, "acme"), ask(batcher, "zeta"))

from django.db import connections
assert async_to_sync(ask_together)() == ["acme", "zeta"]
"""
    )


@pytest.mark.slow
def test_expired_and_erased_rows_are_deleted_in_every_schema(site: Tenants) -> None:
    models = """
from postroom.processors.email.models import Unsubscribed
from postroom.processors.push.models import Withdrawn
"""
    site.runs(
        f"""{models}
for schema in {SCHEMAS}:
    with schema_context(schema):
        Unsubscribed.objects.create(address="ada@example.com", kind="news")
        Withdrawn.objects.create(user="1", identity="old", at=0)
from postroom.extend import broker
from postroom.processors.erasing import AppTables
for name, chore in AppTables().cleanups(broker()):
    list(chore())
"""
    )
    site.postroom("erase", "ada@example.com", "--yes")
    left = site.runs(
        f"""{models}
for schema in {SCHEMAS}:
    with schema_context(schema):
        print(Unsubscribed.objects.count() + Withdrawn.objects.count())
"""
    )
    assert left.split() == ["0", "0", "0"]


@pytest.mark.slow
def test_the_checks_report_apps_in_the_wrong_list(site: Tenants) -> None:
    found = site.runs(
        """
from django.conf import settings
from django.core.checks import run_checks
print(*(message.id for message in run_checks() if message.id.startswith("postroom")))
settings.TENANT_APPS = ["django.contrib.auth", "postroom.django", "postroom.processors.activity"]
for message in sorted(run_checks(), key=lambda message: message.id):
    if message.id.startswith("postroom"):
        print(message.id, message.msg)
"""
    )
    before, outbox, push = found.splitlines()
    assert before == ""
    assert outbox.startswith("postroom.E012 postroom.django is an app of the tenants")
    assert push.startswith("postroom.E013 Each tenant has its own users, so postroom.processors.push would mix up")


@pytest.mark.medium
def test_a_flow_of_0_11_is_still_found_after_it_has_restarted(site: Tenants) -> None:
    site.runs(
        """
import time
from postroom.base.wire.message import Message
from postroom.extend import broker
broker().publish("chat", [Message("chat-7", b"0", {}, time.time())], 0, 30)
"""
    )
    site.work()
    assert site.runs('with schema_context("acme"): print(chat.status("chat-7").phase)') == "waiting\n"


@pytest.mark.medium
@pytest.mark.rabbitmq
def test_a_schema_cancels_a_ready_job_of_0_11_on_rabbitmq_but_no_public_one(site: Tenants, rabbit_vhost: str) -> None:
    site.env["PROJECT_BROKER"] = rabbit_vhost
    site.runs(
        """
import json, time
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.extend import broker
for place in ("cancelled", "kept"):
    body = json.dumps({"schema": "public", "place": place}).encode()
    broker().publish("plain", [Message(place, body, {h.CALL: True}, time.time())], 0, 30)
plain.with_options(job_id="new").enqueue("public", "new")
with schema_context("acme"):
    plain.cancel("cancelled")
    plain.cancel("new")
"""
    )
    site.postroom("worker", "plain", "--until-empty")
    assert site.places("public") == ["kept", "new"]
