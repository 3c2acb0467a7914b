"""The mixin in Django's test cases: run by pytest and by ``manage.py test``."""

from importlib import import_module

import pytest
from asgiref.sync import sync_to_async
from django.db import transaction
from django.test import TestCase, TransactionTestCase

from postroom import aqueue_json_publish, queue_json_publish
from postroom.errors import PostroomError
from postroom.testing import PostroomMixin
from postroom.testing.drained import Drained

pytestmark = pytest.mark.databases("sqlite", "postgres")

Guest = import_module("guests.models").Guest


class InTestCase(PostroomMixin, TestCase):
    @classmethod
    def setUpTestData(cls) -> None:
        Guest.objects.create(email="of the class")

    def setUp(self) -> None:
        Guest.objects.create(email="of the test")

    def test_three_lines(self) -> None:
        self.client.get("/invite/ada@example.com")
        assert self.drain() == Drained(done=2)
        assert Guest.objects.get(email="ada@example.com").greeted

    def test_a_workers_error(self) -> None:
        queue_json_publish("invites", {"email": "nonsense"})
        with self.assertRaisesMessage(ValueError, "nonsense"):
            self.drain()
        assert self.drain(raises=False) == Drained(failed=2, buried=1)

    def test_rolled_back(self) -> None:
        with transaction.atomic():
            queue_json_publish("invites", {"email": "ada@example.com"})
            transaction.set_rollback(True)
        assert self.published("invites") == []

    def test_other_callbacks_run_too(self) -> None:
        done: list[int] = []

        def outer() -> None:
            done.append(1)
            transaction.on_commit(lambda: done.append(2))

        transaction.on_commit(outer)
        self.drain()
        assert done == [1, 2]

    def test_captured_callbacks_run_once(self) -> None:
        def invite() -> None:
            queue_json_publish("invites", {"email": "ada@example.com"})

        with self.captureOnCommitCallbacks(execute=True) as callbacks:
            transaction.on_commit(invite)
        assert callbacks[0] == invite
        assert self.drain() == Drained(done=2)

    def test_the_database_is_as_the_test_left_it(self) -> None:
        self.drain()
        assert Guest.objects.count() == 2

    async def test_async(self) -> None:
        await aqueue_json_publish("invites", {"email": "ada@example.com"})
        assert await self.adrain() == Drained(done=2)
        assert (await Guest.objects.aget(email="ada@example.com")).greeted

    async def test_what_the_loop_cannot_see_is_reported(self) -> None:
        await self.async_client.get("/invite/ada@example.com")
        with self.assertRaisesMessage(PostroomError, "sync_to_async"):
            self.published("invites")
        assert [each.email for each in await sync_to_async(self.published)("invites")] == ["ada@example.com"]
        assert [each.email for each in self.published("invites")] == ["ada@example.com"]


class InTransactionTestCase(PostroomMixin, TransactionTestCase):
    def test_three_lines(self) -> None:
        self.client.get("/invite/ada@example.com")
        assert self.drain() == Drained(done=2)
        assert Guest.objects.get(email="ada@example.com").greeted


class BesideWhatDjangoHasBegun(PostroomMixin, TestCase):
    """The class has a transaction on each of its databases, and each test another in it."""

    databases = "__all__"

    @classmethod
    def setUpTestData(cls) -> None:
        queue_json_publish("invites", {"email": "before@x"})

    def test_events_published_by_the_class_belong_to_no_test(self) -> None:
        for _ in range(2):
            queue_json_publish("invites", {"email": "a@x"})
        assert self.emails() == ["a@x", "a@x"]

    def test_another_database_is_that_of_its_own_transaction(self) -> None:
        with transaction.atomic(using="other"):
            queue_json_publish("invites", {"email": "a@x"})
            transaction.set_rollback(True, using="other")
        with transaction.atomic(), transaction.atomic(using="other"):
            queue_json_publish("invites", {"email": "b@x"})
            transaction.set_rollback(True, using="other")
        with transaction.atomic(), transaction.atomic(using="other"):
            queue_json_publish("invites", {"email": "c@x"})
        assert self.emails() == ["c@x"]

    def emails(self) -> list[str]:
        return [invite.email for invite in self.published("invites")]
