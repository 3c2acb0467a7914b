"""Publishing in the corners of Django's transactions: what is committed is published, in order, and nothing else."""

import asyncio
import threading
from collections.abc import Iterator
from importlib import import_module
from typing import Any

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.db import IntegrityError, connection, connections, transaction
from django.db.models.signals import post_save
from django.http import HttpRequest, HttpResponse
from django.test import Client, TestCase, TransactionTestCase, override_settings
from django.urls import path

from postroom import job, queue_figures, queue_json_publish, zulip
from postroom.errors import OutboxError, PostroomError
from postroom.testing import PostroomMixin
from postroom.testing.room import Room

pytestmark = pytest.mark.databases("sqlite", "postgres")

Guest = import_module("guests.models").Guest
committing = pytest.mark.django_db(transaction=True, databases=["default", "other"])


@job(keep_results=60)
def increment(number: int) -> int:
    return number + 1


def invite(email: str, using: str | None = None) -> None:
    queue_json_publish("invites", {"email": email}, using=using)


def emails(postroom: Room) -> list[str]:
    return [invite.email for invite in postroom.published("invites")]


def waiting() -> int:
    """How many rows are in the outbox of ``default``."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT COUNT(*) FROM postroom_outbox")
        return int(cursor.fetchone()[0])


def plain(request: HttpRequest, email: str) -> HttpResponse:
    invite(email)
    return HttpResponse("invited")


def fails(request: HttpRequest, email: str) -> HttpResponse:
    Guest.objects.create(email=email)
    invite(email)
    raise RuntimeError(email)


urlpatterns = [path("plain/<email>", plain), path("fails/<email>", fails)]


@pytest.fixture
def atomic_requests() -> Iterator[None]:
    connection.settings_dict["ATOMIC_REQUESTS"] = True
    yield
    connection.settings_dict["ATOMIC_REQUESTS"] = False


@committing
@pytest.mark.urls(__name__)
@pytest.mark.usefixtures("atomic_requests")
def test_events_follow_the_transaction_of_an_atomic_request(postroom: Room) -> None:
    client = Client(raise_request_exception=False)
    assert client.get("/plain/a@x").status_code == 200
    assert client.get("/fails/b@x").status_code == 500
    assert emails(postroom) == ["a@x"]
    assert Guest.objects.count() == 0


@pytest.mark.medium
@committing
def test_threads_that_commit_side_by_side_lose_no_event(postroom: Room) -> None:
    def commit() -> None:
        for _ in range(20):
            with transaction.atomic():
                invite("a@x")
        connection.close()

    threads = [threading.Thread(target=commit) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(emails(postroom)) == 80, "each once"


@committing
def test_publishing_fails_where_routers_allow_no_outbox(postroom: Room) -> None:
    class Router:
        def allow_migrate(self, db: str, app_label: str, **hints: Any) -> bool:
            return db == "default"

    with connections["other"].cursor() as cursor:
        cursor.execute("ALTER TABLE postroom_outbox RENAME TO gone")
    with override_settings(DATABASE_ROUTERS=[Router()]):
        with pytest.raises(OutboxError, match="routers allow that database no outbox"), transaction.atomic("other"):
            invite("no@x")
        with transaction.atomic("other"), transaction.atomic():
            invite("a@x")
    with connections["other"].cursor() as cursor:
        cursor.execute("ALTER TABLE gone RENAME TO postroom_outbox")
    assert emails(postroom) == ["a@x"]


@committing
def test_events_follow_a_durable_block(postroom: Room) -> None:
    with transaction.atomic(durable=True):
        invite("a@x")
        with pytest.raises(RuntimeError, match="durable"), transaction.atomic(durable=True):
            pass
    assert emails(postroom) == ["a@x"]


@committing
def test_events_follow_manual_savepoints(postroom: Room) -> None:
    with transaction.atomic():
        invite("a@x")
        back = transaction.savepoint()
        invite("no@x")
        kept = transaction.savepoint()
        invite("no, too@x")
        transaction.savepoint_commit(kept)
        transaction.savepoint_rollback(back)
        invite("b@x")
    assert emails(postroom) == ["a@x", "b@x"]
    assert waiting() == 0


@committing
def test_without_a_savepoint_an_inner_block_takes_all_with_it(postroom: Room) -> None:
    with transaction.atomic():
        invite("a@x")
        with pytest.raises(KeyError), transaction.atomic(savepoint=False):
            raise KeyError
        with pytest.raises(transaction.TransactionManagementError):
            invite("b@x")
    assert emails(postroom) == []


@committing
def test_in_a_transaction_that_is_broken_a_publish_says_so(postroom: Room) -> None:
    Guest.objects.create(pk=1, email="a@x")
    with transaction.atomic():
        with pytest.raises(IntegrityError):
            Guest.objects.create(pk=1, email="b@x")
        with pytest.raises(transaction.TransactionManagementError):
            invite("b@x")
    assert emails(postroom) == []


@committing
def test_a_signal_receiver_publishes_in_the_senders_transaction(postroom: Room) -> None:
    def saved(instance: Any, **_: object) -> None:
        invite(instance.email)

    post_save.connect(saved, sender=Guest)
    try:
        Guest.objects.create(email="a@x")
        with transaction.atomic():
            Guest.objects.create(email="no@x")
            transaction.set_rollback(True)
        Guest.objects.create(email="b@x")
    finally:
        post_save.disconnect(saved, sender=Guest)
    assert emails(postroom) == ["a@x", "b@x"]


@committing
def test_on_commit_callbacks_publish_after_the_transactions_events(postroom: Room) -> None:
    def committed() -> None:
        invite("after@x")
        with transaction.atomic():
            invite("in another@x")
            transaction.on_commit(lambda: invite("after that@x"))

    with transaction.atomic():
        invite("a@x")
        transaction.on_commit(committed)
        invite("b@x")
    assert emails(postroom) == ["a@x", "b@x", "after@x", "in another@x", "after that@x"]


@committing
def test_what_is_committed_stays_where_another_callback_fails(postroom: Room) -> None:
    def fail() -> None:
        raise KeyError

    def work() -> None:
        with transaction.atomic():
            transaction.on_commit(fail)
            invite("a@x")

    with pytest.raises(KeyError):
        work()
    assert emails(postroom) == []
    assert waiting() == 1, "a relay has it"
    with transaction.atomic():
        invite("b@x")
    assert emails(postroom) == ["a@x", "b@x"]


@committing
def test_events_follow_a_manual_transaction(postroom: Room) -> None:
    transaction.set_autocommit(False)
    try:
        invite("no@x")
        transaction.rollback()
        invite("a@x")
        transaction.commit()
    finally:
        transaction.set_autocommit(True)
    assert waiting() == 1, "a relay has it"
    transaction.set_autocommit(False)
    try:
        with transaction.atomic():  # of such a block Django tells when it is committed
            invite("b@x")
        transaction.commit()
    finally:
        transaction.set_autocommit(True)
    assert emails(postroom) == ["a@x", "b@x"]


@committing
def test_using_selects_the_transaction(postroom: Room) -> None:
    with transaction.atomic(), transaction.atomic(using="other"):
        invite("other@x", using="other")
        with transaction.atomic():
            invite("default@x")
            transaction.set_rollback(True)
    assert emails(postroom) == ["other@x"]
    with transaction.atomic():
        invite("now@x", using="other")
        assert emails(postroom) == ["other@x", "now@x"]
        transaction.set_rollback(True)


@committing
def test_async_code_hands_its_transactions_to_a_thread(postroom: Room) -> None:
    @transaction.atomic
    def work(email: str, fail: bool) -> None:
        invite(email)
        if fail:
            raise KeyError

    async def view() -> None:
        await sync_to_async(work)("a@x", fail=False)
        with pytest.raises(KeyError):
            await sync_to_async(work)("no@x", fail=True)
        await sync_to_async(work, thread_sensitive=False)("b@x", fail=False)
        await sync_to_async(connections.close_all, thread_sensitive=False)()

    asyncio.run(view())
    assert emails(postroom) == ["a@x", "b@x"]


@committing
def test_another_thread_of_a_request_publishes_outside_its_transaction(postroom: Room) -> None:
    def aside() -> None:
        invite("aside@x")  # not of the transaction: that is another thread's
        connections.close_all()

    with transaction.atomic(using="other"):
        invite("no@x")
        thread = threading.Thread(target=aside)
        thread.start()
        thread.join()
        transaction.set_rollback(True, using="other")
    assert emails(postroom) == ["aside@x"]


class InTestCase(PostroomMixin, TestCase):
    def test_captured_callbacks(self) -> None:
        with self.captureOnCommitCallbacks(execute=True) as callbacks, transaction.atomic():
            invite("a@x")
            invite("b@x")
        assert len(callbacks) == 2
        assert waiting() == 0
        assert [each.email for each in self.published("invites")] == ["a@x", "b@x"], "each once"
        with self.captureOnCommitCallbacks() as callbacks, transaction.atomic():
            invite("no@x")
            transaction.set_rollback(True)
        assert callbacks == []

    def test_durable(self) -> None:
        with transaction.atomic(durable=True):
            invite("a@x")
        assert len(self.published("invites")) == 1

    def test_nothing_is_left(self) -> None:
        assert waiting() == 0
        assert self.published("invites") == []


class InTransactionTestCase(PostroomMixin, TransactionTestCase):
    def test_a_commit(self) -> None:
        with transaction.atomic():
            invite("a@x")
            assert self.published("invites") == []
        assert [each.email for each in self.published("invites")] == ["a@x"]
        assert waiting() == 0


@committing
@pytest.mark.parametrize("using", ["default", "other"])
def test_a_result_is_awaited_only_after_the_commit(postroom: Room, using: str) -> None:
    with transaction.atomic(using):
        with transaction.atomic(using):
            held = increment.enqueue(1)
        with pytest.raises(PostroomError, match="is enqueued when this transaction commits"):
            increment.result(held)
        assert increment.result(increment.with_options(outbox=False).enqueue(2)) == 3
    assert increment.result(held) == 2


def test_the_transaction_of_a_test_holds_no_result_back(postroom: Room, db: None) -> None:
    with transaction.atomic():
        inner = increment.enqueue(1)
    assert (increment.result(inner), increment.result(increment.enqueue(2))) == (2, 3)
    assert async_to_sync(increment.aresult)(increment.enqueue(3)) == 4


def test_lookups_in_a_test_see_what_it_has_enqueued(postroom: Room, db: None) -> None:
    assert increment.status(increment.enqueue(1)).phase == "ready"
    assert async_to_sync(increment.astatus)(increment.with_options(delay=60).enqueue(2)).phase == "scheduled"
    assert increment.cancel(increment.enqueue(3)) is True
    invite("a@x")
    assert queue_figures("invites")["invites"].ready == 1
    with transaction.atomic():
        assert increment.status(increment.enqueue(4)).phase == "unknown"


@committing
def test_only_zulips_queue_event_on_commit_is_rolled_back(postroom: Room) -> None:
    with transaction.atomic():
        zulip.queue_event_on_commit("invites", {"email": "rolled-back@x"})
        zulip.queue_json_publish_rollback_unsafe("invites", {"email": "unsafe@x"})
        zulip.queue_json_publish("invites", {"email": "older@x"})
        transaction.set_rollback(True)
    with transaction.atomic():
        zulip.queue_event_on_commit("invites", {"email": "committed@x"})
    assert [each.email for each in postroom.published("invites")] == ["unsafe@x", "older@x", "committed@x"]
