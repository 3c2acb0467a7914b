"""An event depends on every transaction that surrounds its publish."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest
from django.db import connections, transaction
from django.test import override_settings

from postroom import cancel_event, queue_json_publish
from postroom.testing.room import Room

pytestmark = [
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
    pytest.mark.databases("sqlite", "postgres", "mariadb"),
    pytest.mark.parametrize(("outer", "inner"), [("default", "other"), ("other", "default")]),
]


class OnlyDefault:
    def allow_migrate(self, db: str, app_label: str, **hints: Any) -> bool:
        return db == "default"


@pytest.fixture(autouse=True)
def no_row_is_left(transactional_db: None) -> Iterator[None]:
    yield
    for connection in connections.all():
        with connection.cursor() as cursor:
            cursor.execute("SELECT COUNT(*) FROM postroom_outbox")
            assert cursor.fetchone()[0] == 0


def invite(email: str) -> str:
    return queue_json_publish("invites", {"email": email})


def emails(postroom: Room) -> list[str]:
    return [invite.email for invite in postroom.published("invites")]


@pytest.mark.parametrize("routers", [[], [OnlyDefault()]], ids=["two outboxes", "one outbox"])
def test_an_event_needs_both_commits(postroom: Room, outer: str, inner: str, routers: list[object]) -> None:
    with override_settings(DATABASE_ROUTERS=routers):
        for rolled_back in (inner, outer):
            with transaction.atomic(outer), transaction.atomic(inner):
                invite("no@x")
                transaction.set_rollback(True, rolled_back)
        with transaction.atomic(outer):
            with transaction.atomic(inner):
                invite("a@x")
                invite("b@x")
            assert emails(postroom) == []
    assert emails(postroom) == ["a@x", "b@x"]


def test_a_savepoint_in_either_database_discards_its_events(postroom: Room, outer: str, inner: str) -> None:
    with transaction.atomic(outer), transaction.atomic(inner):
        invite("a@x")
        for alias in (outer, inner):
            with suppress(KeyError), transaction.atomic(alias):
                invite("no@x")
                raise KeyError
            savepoint = transaction.savepoint(alias)
            invite("no@x")
            transaction.savepoint_rollback(savepoint, alias)
        invite("b@x")
    assert emails(postroom) == ["a@x", "b@x"]


def test_later_operations_of_the_outer_transaction_come_later(postroom: Room, outer: str, inner: str) -> None:
    with transaction.atomic(outer):
        with transaction.atomic(inner):
            cancelled = invite("a@x")
        invite("b@x")
        cancel_event("invites", cancelled)
    assert emails(postroom) == ["a@x", "b@x"]
    assert postroom.drain().done == 2  # "b@x", and the event that its handler publishes


def test_a_failing_callback_is_no_rollback(postroom: Room, outer: str, inner: str) -> None:
    with transaction.atomic(outer), suppress(ZeroDivisionError), transaction.atomic(inner):
        transaction.on_commit(lambda: 1 / 0, inner)
        invite("a@x")
    assert emails(postroom) == ["a@x"]
