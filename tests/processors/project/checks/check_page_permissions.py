"""The pages of the bundled apps show messages, variables and names only to those who may see arguments."""

import time
from typing import Any

import pytest
from django.contrib.auth.models import User
from django.test import Client

from postroom.processors.activity.models import Person
from postroom.processors.errors import collect
from postroom.processors.errors.models import ErrorKind, ErrorSample
from postroom.processors.slow_queries.models import SlowQuery

NAME = "lovelace"
FRAME = {"filename": "shop/bills.py", "function": "bill", "vars": {"customer": NAME}}
FAILURE = {"exception": [{"type": "KeyError", "value": NAME, "stacktrace": {"frames": [FRAME]}}]}


def sees_the_reports(user: User, queue: str) -> bool:
    return queue in ("errors", "user_activity", "slow_queries")


def sees_the_bills(user: User, queue: str) -> bool:
    return queue == "bills"


@pytest.fixture
def staff(client: Client, postroom: Any, db: None) -> Client:
    client.force_login(User.objects.create_user("support", is_staff=True))
    return client


def store(postroom: Any, event: dict[str, Any]) -> list[str]:
    """Stores an error, and returns the addresses of the pages that show it."""
    collect.collect(event)
    collect.publish_errors()
    postroom.drain()
    return ["/errors/", ErrorKind.objects.get().get_absolute_url()]


def shows_name(client: Client, addresses: list[str]) -> set[bool]:
    return {NAME.encode() in client.get(address).getvalue() for address in addresses}


@pytest.mark.parametrize(
    ("event", "shown"),
    [
        (FAILURE, "shop/bills.py in bill"),
        ({"message": f"{NAME} has not paid", "request": {"url": f"/customers/{NAME}/"}}, "Log message"),
        (
            {"exception": {"type": "Bury", "value": f"{NAME} is gone"}, "tags": {"queue": "user_activity"}},
            "Failed job",
        ),
    ],
)
def test_the_details_of_an_error_need_the_permission(
    event: dict[str, Any], shown: str, staff: Client, postroom: Any, settings: Any
) -> None:
    addresses = store(postroom, event)
    assert shows_name(staff, addresses) == {False}
    assert all(shown in staff.get(address).text for address in addresses)
    assert "You do not have permission" in staff.get(addresses[1]).text
    settings.DASHBOARD_PAYLOADS_VISIBLE_TO = f"{__name__}.sees_the_reports"
    assert shows_name(staff, addresses) == {True}


def test_an_error_whose_reports_are_deleted_needs_the_permission(staff: Client, postroom: Any) -> None:
    addresses = store(postroom, {"message": f"{NAME} has not paid"})
    ErrorSample.objects.all().delete()
    assert shows_name(staff, addresses) == {False}


def test_the_error_of_a_job_needs_the_permission_for_its_queue(staff: Client, postroom: Any, settings: Any) -> None:
    addresses = store(postroom, {**FAILURE, "tags": {"queue": "bills"}})
    settings.DASHBOARD_PAYLOADS_VISIBLE_TO = f"{__name__}.sees_the_reports"
    assert shows_name(staff, addresses) == {False}
    settings.DASHBOARD_PAYLOADS_VISIBLE_TO = f"{__name__}.sees_the_bills"
    assert shows_name(staff, addresses) == {True}


def test_the_names_of_people_need_the_permission(staff: Client, settings: Any) -> None:
    user = str(User.objects.create_user(NAME).pk)
    Person.objects.create(user=user, last_seen=time.time())
    SlowQuery.objects.create(kind="q", sql="SELECT ?", count=1, durations={"1": 1}, times=1, user=user)
    addresses = ["/activity/", "/slow-queries/q/", "/activity/people.csv", f"/activity/people/{user}/"]
    assert [staff.get(address).status_code for address in addresses] == [200, 200, 403, 403]
    assert shows_name(staff, addresses) == {False}
    assert "people.csv" not in staff.get("/activity/").text
    assert staff.get("/activity/pages.csv").status_code == 200
    settings.DASHBOARD_PAYLOADS_VISIBLE_TO = f"{__name__}.sees_the_reports"
    assert shows_name(staff, addresses) == {True}
