"""Publishing inside and outside transactions, with real commits."""

import asyncio
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module

import pytest
from asgiref.sync import ThreadSensitiveContext, async_to_sync, sync_to_async
from django.db import connections, transaction
from django.test import AsyncClient, Client

from postroom import acancel_event, aqueue_json_publish, queue_json_publish, queue_json_publish_many
from postroom.errors import WrongPayload
from postroom.testing.room import Room

pytestmark = [
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
    pytest.mark.databases("sqlite", "postgres"),
]


def invite(email: str) -> str:
    return queue_json_publish("invites", {"email": email})


def emails(postroom: Room) -> list[str]:
    return [invite.email for invite in postroom.published("invites")]


@contextmanager
def rolled_back() -> Iterator[None]:
    with transaction.atomic():
        yield
        transaction.set_rollback(True)


def test_an_event_outside_a_transaction_is_published_at_once(postroom: Room) -> None:
    assert len(invite("a@x")) == 26
    assert emails(postroom) == ["a@x"]


def test_async_code_joins_the_transaction_of_its_caller(postroom: Room) -> None:
    with rolled_back():
        async_to_sync(aqueue_json_publish)("invites", {"email": "no@x"})
    with transaction.atomic():
        event_id = async_to_sync(aqueue_json_publish)("invites", {"email": "a@x"})
        assert emails(postroom) == []
    assert emails(postroom) == ["a@x"]
    with rolled_back():
        assert async_to_sync(acancel_event)("invites", event_id) is None
    assert async_to_sync(acancel_event)("invites", event_id) is True


def test_a_plain_view_under_asgi_may_run_a_loop_of_its_own(postroom: Room) -> None:
    def view() -> None:
        asyncio.run(asyncio.wait_for(aqueue_json_publish("invites", {"email": "a@x"}), 10))

    async def request() -> None:
        async with ThreadSensitiveContext():
            await sync_to_async(view)()

    asyncio.run(request())
    assert emails(postroom) == ["a@x"]


def test_events_are_published_in_order_at_the_commit(postroom: Room) -> None:
    with transaction.atomic():
        ids = [invite("a@x"), invite("b@x")]
        with transaction.atomic():
            ids += queue_json_publish_many("invites", [{"email": "c@x"}, {"email": "d@x"}])
        assert len(set(ids)) == 4
        assert emails(postroom) == []
    assert emails(postroom) == ["a@x", "b@x", "c@x", "d@x"]


def test_a_rollback_discards_its_events(postroom: Room) -> None:
    with rolled_back():
        invite("a@x")
    assert emails(postroom) == []


def test_a_savepoint_takes_its_own_with_it(postroom: Room) -> None:
    with transaction.atomic():
        invite("a@x")
        with rolled_back():
            invite("b@x")
        invite("c@x")
    assert emails(postroom) == ["a@x", "c@x"]


def test_a_wrong_payload_is_reported_where_it_is_published(postroom: Room) -> None:
    with transaction.atomic(), pytest.raises(WrongPayload):
        queue_json_publish("invites", {"mail": "a@x"})
    assert emails(postroom) == []


def test_an_event_waits_for_the_commit_of_another_database(postroom: Room) -> None:
    with transaction.atomic(using="other"):
        invite("a@x")
        assert emails(postroom) == []
    assert emails(postroom) == ["a@x"]


def test_each_thread_has_its_own_transaction(postroom: Room) -> None:
    def other_thread() -> None:
        invite("now@x")
        with transaction.atomic():
            invite("later@x")
            assert emails(postroom) == ["now@x"]
        connections.close_all()

    with transaction.atomic(using="other"):  # of SQLite, where one at a time writes to a database
        invite("last@x")
        thread = threading.Thread(target=other_thread)
        thread.start()
        thread.join()
        assert emails(postroom) == ["now@x", "later@x"]
    assert emails(postroom) == ["now@x", "later@x", "last@x"]


def test_a_failing_atomic_view_publishes_nothing(postroom: Room) -> None:
    client = Client()
    with pytest.raises(RuntimeError, match="after the publish"):
        client.get("/invite/a@x?fail")
    assert emails(postroom) == []
    assert len(client.get("/invite/a@x").content) == 26
    assert emails(postroom) == ["a@x"]


def test_an_async_view_can_publish(postroom: Room) -> None:
    assert len(async_to_sync(AsyncClient().get)("/ainvite/a@x").content) == 26
    assert emails(postroom) == ["a@x"]


def test_a_drain_does_it_all(postroom: Room) -> None:
    guest = import_module("guests.models").Guest
    invite("a@x")
    assert postroom.drain().done == 2
    assert list(guest.objects.values_list("email", "greeted")) == [("a@x", True)]
