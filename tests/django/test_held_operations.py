"""What a relay does with the events of a process that has transactions on several databases, or new routers."""

import shutil
from pathlib import Path

import pytest

from tests.django.outbox_scripts import HEAD
from tests.django.sites import Site

pytestmark = pytest.mark.medium

RELAY = """
from concurrent.futures import ThreadPoolExecutor
from postroom.core.relay.until_empty import drain_outboxes
def relay():
    problem = ThreadPoolExecutor().submit(drain_outboxes, ["invites"]).result()
    assert not problem, problem
"""

LONG_AGO = """
from postroom.base.system import time_of_day
import time_machine
time_machine.travel(time_of_day.now() - 3600).start()
"""


@pytest.fixture
def site(tmp_path: Path, migrated_file: Path) -> Site:
    for alias in ("default", "other"):
        shutil.copy(migrated_file, tmp_path / f"{alias}.db")
    site = Site(tmp_path)
    site.env["DJANGO_SETTINGS_MODULE"] = "conf.settings"
    return site


def run(site: Site, script: str, status: int = 0) -> str:
    result = site.python("-c", HEAD + RELAY + script)
    assert result.returncode == status, result.stderr
    return result.stdout


@pytest.mark.parametrize(("outer", "inner"), [("default", "other"), ("other", "default")])
def test_a_crash_between_the_commits_loses_no_event(site: Site, outer: str, inner: str) -> None:
    crash = f"""
with transaction.atomic({outer!r}):
    with transaction.atomic({inner!r}):
        invite("a@x")
    os._exit(9)
"""
    run(site, LONG_AGO + crash, status=9)
    run(site, "relay()")
    assert site.ready("invites") == 1


def test_a_relay_leaves_the_event_of_a_long_transaction_alone(site: Site) -> None:
    script = """
import pathlib, time, time_machine
from postroom.django import held_operations
from postroom.base.databases import holder
held_operations.HEARTBEAT_INTERVAL = holder.HEARTBEAT_INTERVAL = 0.05
with transaction.atomic():
    with transaction.atomic("other"):
        invite("young@x")
    relay()
    with transaction.atomic("other"), time_machine.travel(time.time() - 3600):
        invite("old@x")
    while not any(pathlib.Path(os.environ["PROJECT_DATA"]).glob("other.db-postroom-relays/*")):
        time.sleep(0.01)
    relay()
    transaction.set_rollback(True)
"""
    run(site, script + "from postroom import queue_figures\nassert not queue_figures('invites')['invites'].outbox")
    assert run(site, "relay()\ninvite('a@x')") == ""
    assert site.ready("invites") == 1


def test_a_new_router_strands_no_committed_event(site: Site) -> None:
    router = """
from django.db import router
class Router:
    def allow_migrate(self, db, app_label, **hints):
        return (db == "other") == (app_label == "postroom")
router.routers = [Router()]
"""
    crash = """
with transaction.atomic():
    transaction.on_commit(lambda: os._exit(9))
    invite("a@x")
"""
    run(site, router + crash, status=9)
    run(site, router + "relay()")
    assert site.ready("invites") == 1
