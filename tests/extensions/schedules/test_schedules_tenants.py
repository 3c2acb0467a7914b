"""A schedule that is set at run time belongs to its tenant."""

import asyncio
from datetime import timedelta

import pytest
from msgspec.structs import replace

from postroom import Schedules, around_publish, current_job, job, set_tenant
from postroom.errors import PostroomError
from postroom.extensions.schedules.store import ScheduleStore

pytestmark = pytest.mark.usefixtures("own_registry")

UNNAMED = "the schedule 'daily' belongs to a tenant, and is stored as 'daily@tenant=acme'"


@pytest.fixture
def schedules(postroom):
    return Schedules()


@pytest.fixture
def report():
    @job
    def report(topic: str) -> None:
        report.ran.append((str(current_job().headers.get("tenant")), topic))
        report.ids.append(current_job().id)

    report.ran = []
    report.ids = []
    return report


def set_as_0_11(schedules, report, name):
    schedules.set(name, report, {"topic": "old"}, every="1d")
    ScheduleStore().update(name, lambda schedule: replace(schedule, tenant=None))


def test_each_tenant_has_its_own_schedule(postroom, schedules, report):
    for tenant in (None, "acme", 7, "gone"):
        with set_tenant(tenant):
            schedules.set("daily", report, {"topic": f"for {tenant}"}, every="1d")
    with set_tenant("gone"):
        asyncio.run(schedules.adelete("daily"))
    postroom.advance(timedelta(days=1))
    assert sorted(report.ran) == [("7", "for 7"), ("None", "for None"), ("acme", "for acme")]
    assert len(set(report.ids)) == 3
    with set_tenant("acme"):
        assert schedules.get("daily").arguments == {"topic": "for acme"}
        assert [schedule.name for schedule in asyncio.run(schedules.alist())] == ["daily"]
        phases = {job_id.partition("@tenant=")[2]: report.status(job_id).phase for job_id in report.ids}
        assert (phases["acme"], phases["7"]) == ("succeeded", "unknown")
    assert [schedule.name for schedule in schedules.list()] == ["daily", "daily@tenant=7", "daily@tenant=acme"]


def test_a_tenant_lists_its_schedules_in_pages(schedules, report):
    names = ["01ARZ3NDEKTSV4RRFFQ69G5FAV", "user-1", "user-10", "user-2"]
    for tenant in ("acme", "acme2", "ACME"):
        with set_tenant(tenant):
            for name in names:
                schedules.set(name, report, {"topic": tenant}, every="1d")
    with set_tenant("acme"):
        assert [(each.name, each.arguments["topic"]) for each in schedules.list()] == [(n, "acme") for n in names]
        assert [each.name for each in schedules.list("user-", after="user-1", limit=1)] == ["user-10"]
        assert schedules.list("user-1@") == []


def test_code_without_a_tenant_is_told_to_name_it(postroom, schedules, report):
    with set_tenant("acme"):
        schedules.set("daily", report, {"topic": "sales"}, every="1d")
    for call in (schedules.get, schedules.pause, schedules.delete, schedules.run_now):
        with pytest.raises(PostroomError, match=UNNAMED):
            call("daily")
    with pytest.raises(PostroomError, match="set it for that tenant"):
        schedules.set("daily@tenant=acme", report, {"topic": "taken"}, every="1d")
    schedules.run_now("daily@tenant=acme")
    schedules.pause("daily@tenant=acme")
    postroom.advance(timedelta(days=1))
    assert report.ran == [("acme", "sales")]


def test_middleware_names_the_tenant_of_a_change(postroom, schedules, report):
    tenant = "acme"

    @around_publish
    def send_tenant(queue, messages):
        for message in messages:
            message.headers["tenant"] = tenant
        yield

    schedules.set("daily", report, {"topic": "sales"}, every="1d")
    tenant = "globex"
    schedules.delete("daily")
    tenant = "-"
    postroom.advance(timedelta(days=1))
    assert report.ran == [("acme", "sales")]


def test_a_schedule_of_0_11_goes_to_the_tenant_that_changes_it(postroom, schedules, report):
    for name in ("changed", "deleted", "untouched"):
        set_as_0_11(schedules, report, name)
    with set_tenant("acme"):
        next_run = schedules.get("changed").next
        schedules.set("changed", report, {"topic": "new"}, every="1d")
        schedules.delete("deleted")
        assert [schedule.name for schedule in schedules.list()] == ["changed", "untouched"]
        assert schedules.get("changed").next == next_run
    postroom.advance(timedelta(days=1))
    assert sorted(report.ran) == [("None", "old"), ("acme", "new")]
