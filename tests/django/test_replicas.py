"""A job sees the rows that were committed with it, and uses a replica once that has them."""

import json
import textwrap
from pathlib import Path

import pytest

from testbed.postgres import Postgres, Replica
from tests.django.sites import Site

ROUTER = """
def db_for_read(model, **hints):
    return "other"

def db_for_write(model, **hints):
    return "default"

def allow_migrate(db, app_label, **hints):
    return db == "default"
"""

START = """
from django.db import connections, models, transaction
from guests.models import Guest
from postroom import job
from postroom.testing.room import open_room
from testbed.waiting import eventually

def source():
    return Guest.objects.get(email="ada@example.com")._state.db

def run(function):
    with open_room() as room:
        look = job(function.__name__)(function)
        with transaction.atomic():
            Guest.objects.get_or_create(email="ada@example.com")
            look.enqueue()
        assert room.drain().done == 1
"""


@pytest.fixture
def site(tmp_path: Path) -> Site:
    site = Site(tmp_path)
    (tmp_path / "replica_router.py").write_text(ROUTER)
    site.env |= {"PROJECT_ROUTERS": "replica_router", "PYTHONPATH": f"{tmp_path}:{Path(__file__).parents[2]}"}
    return site


def printed(site: Site, code: str) -> list[str]:
    return site.manage("shell", "-v0", "-c", START + textwrap.dedent(code)).split()


@pytest.mark.slow
@pytest.mark.usefixtures("postgres_installed")
def test_reads_move_to_a_postgresql_replica_when_it_has_caught_up(site: Site) -> None:
    with Postgres() as primary:
        database = primary.create("shop").django
        site.env["PROJECT_DATABASES"] = json.dumps({"default": database})
        site.manage("migrate")
        with Replica(primary) as replica:
            replica.execute("SELECT pg_wal_replay_pause()")
            other = database | {"PORT": str(replica.port)}
            site.env["PROJECT_DATABASES"] = json.dumps({"default": database, "other": other})
            code = """
                from postroom.django import replicas
                replicas.ASSUMED_LAG = 0  # Only the replica's position counts.

                async def short():
                    print((await Guest.objects.aget(email="ada@example.com"))._state.db)

                def long():
                    with transaction.atomic():
                        print(source())
                    connections["other"].cursor().execute("SELECT pg_wal_replay_resume()")
                    eventually(lambda: source() == "other")

                run(short)
                run(long)
                print(Guest.objects.all().db)
            """
            assert printed(site, code) == ["default", "default", "other"]


@pytest.mark.slow
def test_another_replica_is_used_after_a_while_and_a_database_that_is_only_read_at_once(site: Site) -> None:
    site.manage("migrate")
    code = """
        from postroom.django import replicas

        class Archive(models.Model):
            class Meta:
                app_label, managed = "guests", False

        def first():
            print(source(), Archive.objects.all().db)

        def later():
            print(source())
            eventually(lambda: Guest.objects.all().db == "other")

        run(first)
        replicas.ASSUMED_LAG = 0.2
        run(later)
    """
    assert printed(site, code) == ["default", "other", "default"]
