"""A generated test: in a real consumer, no event sees what another has left on Django's connections."""

import json
import random
import sys
from pathlib import Path
from typing import Any

import pytest

from postroom.base.wire.message import Message, new_id
from postroom.brokers.connect import connect
from testbed.database import Database
from testbed.drivers import driver_name
from testbed.waiting import TIMEOUT, eventually
from tests import long_runs
from tests.django.database_project import project
from tests.django.sites import PROJECT

pytestmark = [
    pytest.mark.postgres,
    pytest.mark.parametrize("database", [pytest.param("postgres", marks=pytest.mark.postgres)], indirect=True),
]

SETTINGS = """
SHARED_APPS = INSTALLED_APPS = ["postroom.django", "django.contrib.contenttypes", "untidy"]
ROOT_URLCONF = None
TENANT_LIMIT_SET_CALLS = True
"""
PLACES = [
    *(("untidy_sync", thread) for thread in ("own", "async_to_sync", "asyncio.run")),
    *(("untidy_async", thread) for thread in ("sync_to_async", "insensitive", "to_thread", "run_in_executor")),
    ("untidy_flow", "own"),
]
HARMLESS = ["nothing", "tenant", "attribute", "wrapper"]
"""What a step of a flow can leave, which needs the connection for its checkpoint."""
LEFTOVERS = [*HARMLESS, "atomic", "autocommit", "begin", "aborted", "broken"]


def draw(seed: int, count: int) -> dict[int, dict[str, Any]]:
    chance = random.Random(seed)
    events = {}
    for number in range(1, count + 1):
        queue, thread = chance.choice(PLACES)
        is_flow = queue == "untidy_flow"
        leaves = chance.sample(HARMLESS if is_flow else LEFTOVERS, chance.randint(1, 2))
        fails = not is_flow and chance.random() < 0.2
        events[number] = {"number": number, "queue": queue, "thread": thread, "leaves": leaves, "fails": fails}
    return events


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "count"), [(1, long_runs.size(75, 1500))])
@pytest.mark.parametrize(
    "keeps",
    [{}, {"CONN_MAX_AGE": None}, {"OPTIONS": {"pool": {"max_size": 20}}}],
    ids=["default", "for ever", "pool"],
)
def test_no_event_finds_what_another_has_left(
    tmp_path: Path, database: Database, keeps: dict[str, Any], seed: int, count: int
) -> None:
    if "OPTIONS" in keeps and driver_name("postgres") != "psycopg":
        pytest.skip("Django's pool needs psycopg 3")
    site = project(tmp_path, {**database.django, "ENGINE": "django_tenants.postgresql_backend", **keeps}, SETTINGS)
    site.manage("migrate", "postroom", "-v0")
    events = draw(seed, count)
    broker = connect(site.env["PROJECT_BROKER"])
    for event in events.values():
        broker.publish(event["queue"], [Message(new_id(), json.dumps(event).encode(), {}, 1.0)], 0, 30)
    broker.close()
    report = tmp_path / "found"
    report.touch()
    expected = {*events, *(-number for number in events if events[number]["fails"])}  # negative: ``on_buried``

    def found() -> list[Any]:
        return [json.loads(line) for line in report.read_text().split("\n")[:-1]]

    def is_decided() -> bool:
        reports = found()
        # An event that leaves an aborted transaction is buried too.
        return {number for number, _ in reports} >= expected or any(what for _, what in reports)

    manage = str(PROJECT / "manage.py")
    with site.running(sys.executable, manage, "process_queue", "--all", "--processes", "1", cwd=tmp_path):
        eventually(is_decided, timeout=TIMEOUT + count / 5)
    assert [(events[abs(number)], what) for number, what in found() if what] == []
