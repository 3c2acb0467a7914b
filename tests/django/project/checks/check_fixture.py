"""The fixture ``postroom`` in a test that is a transaction of pytest-django's."""

from importlib import import_module
from pathlib import Path

import pytest
from django.db import connection, transaction
from pytest_django import DjangoDbBlocker

from postroom import queue_json_publish
from postroom.errors import SettingsError
from postroom.testing.drained import Drained
from postroom.testing.room import Room


def test_the_transaction_counts_as_committed(postroom: Room, db: None) -> None:
    queue_json_publish("invites", {"email": "a@x"})
    assert postroom.drain() == Drained(done=2)
    (guest,) = import_module("guests.models").Guest.objects.all()
    assert (guest.email, guest.greeted) == ("a@x", True)


@pytest.mark.django_db
def test_an_atomic_block_of_the_test_holds_events_until_its_end(postroom: Room) -> None:
    with transaction.atomic():
        queue_json_publish("invites", {"email": "a@x"})
        assert postroom.published("invites") == []
    assert [invite.email for invite in postroom.published("invites")] == ["a@x"]


def test_the_fixture_works_without_a_database(postroom: Room) -> None:
    queue_json_publish("greetings", "a@x")
    assert postroom.published("greetings") == ["a@x"]


def test_without_a_database_after_a_test_that_left_its_connection_open(
    postroom: Room, django_db_setup: None, django_db_blocker: DjangoDbBlocker
) -> None:
    with django_db_blocker.unblock():
        connection.ensure_connection()
    queue_json_publish("greetings", "a@x")
    assert postroom.published("greetings") == ["a@x"]


def test_outside_of_it_no_test_reaches_the_applications_broker(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Its workers would do what tests have published."""
    monkeypatch.delenv("POSTROOM_BROKER", raising=False)
    with pytest.raises(SettingsError, match=r"real broker, sqlite:///.*\.db\. Give it queues in memory"):
        queue_json_publish("greetings", "a@x")
    monkeypatch.setenv("POSTROOM_BROKER", f"sqlite:///{tmp_path}/tests.db")
    queue_json_publish("greetings", "a@x")


def test_a_queue_that_only_workers_declare_is_found(postroom: Room, db: None) -> None:
    for email in "abcd":
        queue_json_publish("visits", email)
    assert postroom.drain() == Drained(done=4)
