"""Projects with tenants, replicas, a connection pool, an assumed role or expiring passwords."""

from collections.abc import Iterator
from typing import Any

import psycopg
import pytest

from testbed.database import Database
from testbed.pgbouncer import PgBouncer
from testbed.postgres import OWNER, Postgres
from tests.django.broker_project import Shop, migrated_database, pytestmark, shop
from tests.django.sites import PROJECT

__all__ = ["migrated_database", "pytestmark", "shop"]

MANAGE = str(PROJECT / "manage.py")


def add_module(shop: Shop, name: str, text: str) -> None:
    file = shop.data / "modules" / name
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)
    shop.env["PYTHONPATH"] = str(shop.data / "modules")


@pytest.fixture
def tenant(shop: Shop, database: Database, postgres_server: Postgres, migrated_database: str) -> Iterator[Shop]:
    """The same project on a second database, whose name is in the variable TENANT of ``shop``."""
    name = shop.env["TENANT"] = f"{database.django['NAME']}_tenant"
    new_shop = Shop(shop.data, postgres_server.create(name, migrated_database), postgres_server)
    yield new_shop
    new_shop.broker.close()
    postgres_server.drop(name)


@pytest.mark.parametrize("before", ["", "setup_test_environment()"], ids=["in a script", "in a test environment"])
def test_migrate_keeps_the_events_of_a_tenant(shop: Shop, tenant: Shop, before: str) -> None:
    tenant.runs("invite('a@x')\ninvite('b@x', delay=3600)")
    shop.runs(
        f"""
from django.core.management import call_command
from django.test.utils import setup_test_environment
{before}
connection.settings_dict["NAME"] = os.environ["TENANT"]
call_command("migrate", verbosity=0)
"""
    )
    assert (tenant.invited(), tenant.broker.figures("invites").delayed) == (["a@x"], 1)


def test_migrate_keeps_the_events_of_a_database_that_is_only_named_like_a_test(
    shop: Shop, tenant: Shop, database: Database
) -> None:
    tenant.runs("invite('a@x')")
    shop.databases({"default": {**database.django, "TEST": {"NAME": shop.env["TENANT"]}}})
    shop.runs(
        """
from django.core.management import call_command
connection.settings_dict["NAME"] = os.environ["TENANT"]
call_command("migrate", verbosity=0)
"""
    )
    assert tenant.invited() == ["a@x"]


def test_a_publish_goes_to_the_database_of_its_connection(shop: Shop, tenant: Shop) -> None:
    shop.runs(
        """
own = connection.settings_dict["NAME"]
invite("own 1")

def with_settings_of_its_own():
    connection.settings_dict = {**connection.settings_dict, "NAME": os.environ["TENANT"]}
    with transaction.atomic():
        invite("tenant 1")
thread = threading.Thread(target=with_settings_of_its_own)
thread.start()
thread.join()

with transaction.atomic():
    connection.settings_dict["NAME"] = os.environ["TENANT"]
    invite("own 2")
connection.close()
invite("tenant 2")
connection.settings_dict["NAME"] = own
invite("own 3")
"""
    )
    assert (shop.invited(), shop.in_outbox()) == (["own 1", "own 2", "own 3"], 0)
    assert (tenant.invited(), tenant.in_outbox()) == (["tenant 1", "tenant 2"], 0)


def test_nothing_passes_through_the_outbox(shop: Shop, database: Database, postgres_server: Postgres) -> None:
    postgres_server.execute("ALTER TABLE postroom_outbox ADD CHECK (false)", str(database.django["NAME"]))
    shop.runs(
        """
from contextlib import nullcontext
from postroom import cancel_event
for mode in ("plain", "pipeline"):
    with transaction.atomic(), connection.connection.pipeline() if mode == "pipeline" else nullcontext():
        cancel_event("invites", invite("cancelled"))
        invite(mode)
"""
    )
    assert shop.invited() == ["plain", "pipeline"]


@pytest.mark.parametrize("kind", ["read-only", "read-only with a router", "no rights", "sqlite"])
def test_a_transaction_that_cannot_write_is_passed_over(
    shop: Shop, database: Database, postgres_server: Postgres, kind: str
) -> None:
    replica: dict[str, Any] = {**database.django, "OPTIONS": {"options": "-c default_transaction_read_only=on"}}
    with_router = kind in ("read-only with a router", "no rights")
    if kind == "no rights":
        replica = {**database.django, "USER": f"{database.django['NAME']}_reader"}
        postgres_server.create_role(replica["USER"])
    if kind == "sqlite":
        (shop.data / "replica.db").touch()
        replica = {"ENGINE": "django.db.backends.sqlite3", "NAME": f"file:{shop.data}/replica.db?mode=ro"}
    shop.databases({"default": database.django, "replica": replica, "jobs": database.django})
    shop.runs(
        f"""
from django.db import router
class Router:
    def allow_migrate(self, db, app_label, **hints):
        return db != "replica"
router.routers = [Router()] if {with_router} else []
with transaction.atomic(using="replica"):
    invite("published")
    with transaction.atomic(using="jobs"):
        invite("rolled back")
        transaction.set_rollback(True, using="jobs")
with transaction.atomic(using="replica"):
    invite("only on a declared replica")
    transaction.set_rollback(True, using="replica")
"""
    )
    assert shop.invited() == ["published", *(["only on a declared replica"] if with_router else [])]


PARALLEL = """
from django.db import connection
from django.test import TestCase

class One(TestCase):
    def test_it(self):
        with connection.cursor() as cursor:
            cursor.execute("SELECT current_database()")
            self.assertEqual(cursor.fetchone()[0], connection.settings_dict["NAME"])

class Two(One):
    pass
"""


def test_parallel_tests_pass_with_djangos_pool(shop: Shop, database: Database) -> None:
    shop.databases({"default": {**database.django, "OPTIONS": {"pool": True}}})
    add_module(shop, "test_pooled.py", PARALLEL)
    result = shop.python(MANAGE, "test", "--parallel", "2", str(shop.data / "modules"))
    assert result.returncode == 0, result.stderr
    assert "Ran 2 tests" in result.stderr


TENANTS = """
from conf.settings import *
DATABASES = {"default": DATABASES["default"] | {"ENGINE": "django_tenants.postgresql_backend"}}
DATABASE_ROUTERS = ["django_tenants.routers.TenantSyncRouter"]
SHARED_APPS = ["django_tenants", "django.contrib.contenttypes", "postroom.django", "guests", "clients"]
TENANT_APPS = ["django.contrib.sessions"]
INSTALLED_APPS = SHARED_APPS + TENANT_APPS
TENANT_MODEL, TENANT_DOMAIN_MODEL = "clients.Client", "clients.Domain"
"""
CLIENTS = """
from django_tenants.models import DomainMixin, TenantMixin
class Client(TenantMixin): pass
class Domain(DomainMixin): pass
"""
ONCE = """
from postroom import assign_queue
@assign_queue("bills", once=True)
def bill(number: int) -> None: pass
"""
UNIQUE = """
from postroom import job
rendered = []
@job(unique_by="page")
def render(tenant: str, page: int) -> None: rendered.append(tenant)
"""
UNIQUE_TEST = """
import unittest
from asgiref.sync import async_to_sync
from django.test import SimpleTestCase
from django_tenants.utils import schema_context
from postroom.testing import PostroomMixin
from clients.jobs import render, rendered

class Merging(PostroomMixin, SimpleTestCase):
    databases = {"default"}

    def test_it(self):
        async def enqueue(tenant):
            await render.aenqueue(tenant, 7)
            await render.with_options(outbox=False).aenqueue(tenant, 7)
        for tenant in ("first", "second"):
            with schema_context(tenant):
                render.enqueue(tenant, 7)
                async_to_sync(enqueue)(tenant)
        self.drain()
        assert rendered == ["first", "second"], rendered

assert unittest.TextTestRunner().run(Merging("test_it")).wasSuccessful()
"""


def test_publishing_works_with_django_tenants(shop: Shop) -> None:
    add_module(shop, "with_tenants.py", TENANTS)
    for name, text in {"__init__": "", "models": CLIENTS, "workers": ONCE, "jobs": UNIQUE}.items():
        add_module(shop, f"clients/{name}.py", text)
    shop.env["DJANGO_SETTINGS_MODULE"] = "with_tenants"
    shop.runs(
        """
from clients.models import Client
from django.core.management import call_command
from django_tenants.utils import schema_context
call_command("makemigrations", "clients", verbosity=0)
call_command("migrate_schemas", "--shared", verbosity=0)
Client(schema_name="first").save(verbosity=0)
Client(schema_name="second").save(verbosity=0)
call_command("migrate_schemas", verbosity=0, skip_checks=False)
with schema_context("first"):
    call_command("check")
    with transaction.atomic():
        invite("a@x")
"""
    )
    assert shop.invited() == ["a@x"]
    shop.runs(UNIQUE_TEST)


@pytest.mark.parametrize("pooled", [False, True], ids=["direct", "behind PgBouncer"])
def test_the_broker_uses_the_assumed_role(
    shop: Shop, database: Database, postgres_server: Postgres, bouncer: PgBouncer, pooled: bool
) -> None:
    name = str(database.django["NAME"])
    role, server = f"{name} owner", bouncer if pooled else postgres_server
    postgres_server.execute(f'CREATE ROLE "{role}"; GRANT CREATE ON DATABASE "{name}" TO "{role}"')
    postgres_server.execute("DROP SCHEMA postroom CASCADE", name)
    shop.databases({"default": {**database.django, "PORT": str(server.port), "OPTIONS": {"assume_role": role}}})
    shop.runs("invite('a@x')")  # Django itself opens no connection for this
    with psycopg.connect(server.address(name)) as connection:
        query = "SELECT current_user, tableowner FROM pg_tables WHERE schemaname = 'postroom'"
        assert set(connection.execute(query)) == {(OWNER, role)}
    shop.runs("with transaction.atomic():\n    invite('b@x')")
    assert (shop.invited(), shop.in_outbox()) == (["a@x", "b@x"], 0)
