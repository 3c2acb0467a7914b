"""The mixin, with unittest alone."""

import unittest
from collections.abc import Iterator

import pytest

from postroom import Queue, aqueue_json_publish, assign_queue, queue_json_publish
from postroom.core.runtime import runtime
from postroom.testing import PostroomMixin
from postroom.testing.drained import Drained

indexed: list[int] = []


def index(page: dict[str, int]) -> None:
    indexed.append(page["text"])


@pytest.fixture(autouse=True)
def _numbers() -> Iterator[None]:
    snapshot = runtime.swap(runtime.current().copy())
    numbers = Queue("numbers", int)

    @assign_queue(numbers)
    def check(number: int) -> None:
        if number < 0:
            raise ValueError(number)

    pages = Queue("pages", dict[str, int], unique_by="page")
    indexed.clear()
    assign_queue(pages)(index)

    yield
    runtime.swap(snapshot)


class NumberTests(PostroomMixin, unittest.TestCase):
    def setUp(self) -> None:
        queue_json_publish("numbers", 1)

    def test_good(self) -> None:
        assert self.published("numbers") == [1]
        assert self.drain() == Drained(done=1)

    def test_bad(self) -> None:
        queue_json_publish("numbers", -1)
        with pytest.raises(ValueError, match="-1"):
            self.drain()


class AsyncNumberTests(PostroomMixin, unittest.IsolatedAsyncioTestCase):
    async def test_good(self) -> None:
        await aqueue_json_publish("numbers", 2)
        assert self.published("numbers") == [2]
        assert await self.adrain() == Drained(done=1)


class PageTests(PostroomMixin, unittest.TestCase):
    def test_events_with_the_same_key_run_once(self) -> None:
        for text in range(5):
            queue_json_publish("pages", {"page": text % 2, "text": text})
        assert self.drain() == Drained(done=2, dropped=3)
        assert sorted(indexed) == [3, 4]
