"""A copy of a Django project's database holds back the outbox and the admin's schedules of its original."""

import sys
import uuid
from pathlib import Path

import pytest

from testbed.postgres import Postgres
from testbed.waiting import eventually
from tests.django.broker_project import Shop
from tests.django.outbox_scripts import BROKER_DOWN
from tests.django.sites import PROJECT

pytestmark = [pytest.mark.postgres, pytest.mark.slow]

STORE_WORK = """
from postroom.django.schedules.models import Schedule
Schedule.objects.create(name="daily", queue="invites", every="1s", payload={"email": "schedule@example.com"})
with transaction.atomic():
    invite("outbox@example.com")
os._exit(0)
"""
INVITE = """
with transaction.atomic():
    invite("new@example.com")
"""


@pytest.mark.parametrize("adopts", [True, False])
def test_nothing_runs_in_a_copy_until_it_is_adopted_or_discarded(
    postgres_server: Postgres, tmp_path: Path, adopts: bool
) -> None:
    def shop_with(name: str, template: str = "template1") -> Shop:
        (tmp_path / name).mkdir()
        shop = Shop(tmp_path / name, postgres_server.create(name, template), postgres_server)
        shop.env |= {"PROJECT_APPS": "postroom.django.schedules", "PROJECT_BROKER": "sqlite:///postroom.db"}
        return shop

    def guests() -> set[str]:
        return set(postgres_server.value("SELECT array_agg(email) FROM guests_guest", copy) or ())

    original, copy = f"t{uuid.uuid4().hex}", f"t{uuid.uuid4().hex}"
    production = shop_with(original)
    production.manage("migrate", "-v0")
    production.runs(STORE_WORK, **BROKER_DOWN)
    staging = shop_with(copy, original)
    staging.runs(INVITE)
    with staging.running(sys.executable, str(PROJECT / "manage.py"), "postroom", "worker", cwd=staging.data):
        check = staging.python(str(PROJECT / "manage.py"), "postroom", "check")
        assert "manage.py postroom adopt --discard" in check.stdout
        assert guests() == set()
        summary = "jobs in the outbox: 2, schedules of the Django admin: 1"
        if adopts:
            assert staging.manage("postroom", "adopt") == f"adopted {summary}\n"
            eventually(lambda: guests() == {"new@example.com", "outbox@example.com", "schedule@example.com"})
        else:
            assert staging.manage("postroom", "adopt", "--discard") == f"discarding {summary}\ndiscarded\n"
            assert postgres_server.value("SELECT enabled FROM postroom_schedule", copy) is False
            assert staging.manage("postroom", "adopt") == "nothing is held back\n"
            staging.runs(INVITE.replace("new@", "later@"))
            eventually(guests)
            assert guests() == {"later@example.com"}
    for name in (original, copy):
        postgres_server.drop(name)
