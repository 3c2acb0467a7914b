"""Eager tests in Django. Under pytest the marker is the switch, and under ``manage.py test`` the runner."""

from importlib import import_module

import pytest
from django.db import transaction
from django.test import TestCase, TransactionTestCase

from postroom import aqueue_json_publish, queue_json_publish
from postroom.testing import PostroomMixin

pytestmark = [pytest.mark.databases("sqlite", "postgres"), pytest.mark.postroom_eager]

Guest = import_module("guests.models").Guest


def invite(email: str = "ada@example.com") -> None:
    queue_json_publish("invites", {"email": email})


def is_greeted() -> bool:
    return bool(Guest.objects.filter(greeted=True).exists())


class EagerChecks:
    def test_a_job_runs_at_its_enqueue(self) -> None:
        invite()
        assert is_greeted()

    def test_a_job_runs_after_the_outermost_block(self) -> None:
        with transaction.atomic(savepoint=False):
            with transaction.atomic():
                invite()
            assert not is_greeted()
        assert is_greeted()

    def test_a_rollback_discards_the_job(self) -> None:
        with transaction.atomic():
            invite("nonsense")
            transaction.set_rollback(True)
        invite()
        assert Guest.objects.get().greeted

    def test_an_exception_is_raised_after_the_commit(self) -> None:
        with pytest.raises(ValueError, match="nonsense"), transaction.atomic():  # noqa: PT012
            Guest.objects.create(email="committed")
            invite("nonsense")
        assert Guest.objects.filter(email="committed").exists()

    def test_a_callback_of_on_commit_runs_its_job(self) -> None:
        transaction.on_commit(invite)
        assert is_greeted()

    async def test_an_async_enqueue_runs_its_job(self) -> None:
        await aqueue_json_publish("invites", {"email": "ada@example.com"})
        assert (await Guest.objects.aget()).greeted


class InTestCase(EagerChecks, TestCase):
    def test_a_request_runs_its_job(self) -> None:
        self.client.get("/invite/ada@example.com")
        assert is_greeted()


class InTransactionTestCase(EagerChecks, TransactionTestCase):
    pass


class OptedOut(PostroomMixin, TestCase):
    eager = False

    def test_the_job_waits_for_a_drain(self) -> None:
        invite()
        assert not is_greeted()
        self.drain()
        assert is_greeted()


@pytest.mark.django_db
def test_the_marker_works_with_that_of_pytest_django() -> None:
    invite()
    assert is_greeted()
