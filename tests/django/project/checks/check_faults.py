"""Fault mode in Django's test cases: a worker's writes are stored before the simulated crash."""

from importlib import import_module
from typing import Any

import pytest
from django.db import transaction
from django.test import TestCase, TransactionTestCase

from postroom import BatchWorker, Queue, assign_queue, current_event, queue_json_publish, queue_json_publish_many
from postroom.core.runtime import runtime
from postroom.django.apps import import_handlers
from postroom.testing import PostroomMixin, faults
from postroom.testing.drained import Drained

pytestmark = pytest.mark.databases("sqlite", "postgres")

Guest = import_module("guests.models").Guest
ADDRESSES = [f"{number}@x" for number in range(20)]


class Faulty(PostroomMixin):
    """A queue whose worker writes one row an event, and one that writes a row each time."""

    def setUp(self) -> None:
        import_handlers()  # they stay
        snapshot = runtime.swap(runtime.current().copy())
        self.addCleanup(runtime.swap, snapshot)
        self.careful: Queue[str] = Queue("careful", str)
        self.careless: Queue[str] = Queue("careless", str)
        assign_queue(self.careful)(careful)
        assign_queue(self.careless)(careless)

    def deal(self, queue: Queue[str]) -> Any:
        with transaction.atomic():
            queue_json_publish_many(queue, ADDRESSES)
        with faults(twice=0.2, out_of_order=0.2, late=0.2, crash_after_effect=0.2, seed=7) as dealt:
            self.drain()
        assert dealt.twice > 0
        assert dealt.crashed > 0
        return dealt

    def test_a_worker_that_bears_it(self) -> None:
        self.deal(self.careful)
        assert sorted(guest.email for guest in Guest.objects.all()) == sorted(ADDRESSES)

    def test_a_worker_that_does_not(self) -> None:
        dealt = self.deal(self.careless)
        assert Guest.objects.count() == 20 + dealt.twice + dealt.crashed

    @pytest.mark.medium
    def test_a_worker_that_is_once(self) -> None:
        once: Queue[str] = Queue("once", str)
        assign_queue(once, once=True)(careless)
        self.deal(once)
        assert sorted(guest.email for guest in Guest.objects.all()) == sorted(ADDRESSES)

    def test_a_batch_worker_that_is_once(self) -> None:
        once: Queue[str] = Queue("once", str)
        assign_queue(once, once=True, batch_size=6)(Careless)
        self.deal(once)
        assert sorted(guest.email for guest in Guest.objects.all()) == sorted(ADDRESSES)

    def test_each_event_is_done_once_all_the_same(self) -> None:
        queue_json_publish_many(self.careful, ADDRESSES)
        with faults(twice=0.2, crash_after_effect=0.2):
            assert self.drain() == Drained(done=20)

    def test_what_was_published_before_the_crash_is_published(self) -> None:
        queue_json_publish("invites", {"email": "ada@x"})
        with faults(crash_after_effect=1):
            self.drain()
        assert self.published("greetings") == ["ada@x"] * 3


class Careless(BatchWorker[str]):
    """Adds rows."""

    def consume_batch(self, events: list[str]) -> None:
        """One insert."""
        Guest.objects.bulk_create([Guest(email=email) for email in events])


def careful(email: str) -> None:
    """Keeps to its event's id."""
    with transaction.atomic():
        Guest.objects.get_or_create(pk=_number(current_event().id), defaults={"email": email})


def careless(email: str) -> None:
    """Adds a row."""
    with transaction.atomic():
        Guest.objects.create(email=email)


def _number(event: str) -> int:
    return int.from_bytes(event.encode()[-7:], "big")


class InTestCase(Faulty, TestCase):
    pass


class InTransactionTestCase(Faulty, TransactionTestCase):
    pass
