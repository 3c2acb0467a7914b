"""``set_limits`` in the fixture: which jobs a key names, and that a pause stops exactly those."""

import asyncio
from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum
from typing import Any
from uuid import UUID

import pytest
from cryptography.fernet import Fernet

from postroom import Queue, Retry, Run, Secret, around_publish, assign_queue, configure, flow, job, queue_json_publish
from postroom.core.queues.named_keys import key_text
from postroom.core.runtime import runtime
from postroom.core.runtime.runtime import broker
from postroom.errors import PostroomError, ResultTimeout

KEYED = [
    {"limit": 2, "limit_by": "tenant", "total_rate": "1/h"},
    {"limit": 2, "limit_by": "tenant", "priorities": True},
    {"limit_by": "tenant"},
    {"fair_by": "tenant"},
    {"order_by": "tenant"},
]
STEPS = []


class Region(str, Enum):  # noqa: UP042 - Its text differs from its value.
    EU = "eu"
    US = "us"


@pytest.fixture(autouse=True)
def _own_queues():
    snapshot = runtime.swap(runtime.current().copy())
    configure(encryption_keys=Fernet.generate_key().decode())
    yield
    runtime.swap(snapshot)


def declare(annotation=int, **options):
    calls = []

    @job(**options)
    def sync(tenant: annotation, page: int = 0) -> None:
        calls.append(tenant)

    return sync, calls


def convert(tenant: int) -> None:
    if not STEPS:
        runtime.current().registry.queues["importing"].set_limits(key=tenant, paused=True)
    STEPS.append(tenant)


@pytest.mark.parametrize(
    "options",
    [
        *KEYED,
        {"unique_by": "tenant"},
        {"unique_by": "tenant", "queue": "low"},
        {"fair_by": lambda call: call["tenant"]},
    ],
)
def test_the_jobs_of_a_paused_key_wait_until_it_is_resumed(postroom, options):
    sync, calls = declare(**options)
    sync.set_limits(key=1, paused=True)
    sync.enqueue_many([(1,), (2,)])
    assert (postroom.drain().left, calls) == (1, [2])
    asyncio.run(sync.queue.aset_limits(key=1, paused=False))
    assert (postroom.drain().left, calls) == (0, [2, 1])
    assert broker().queues() == [sync.queue.name]


@pytest.mark.parametrize("options", KEYED)
def test_a_job_pauses_and_resumes_a_tenant_during_a_drain(postroom, options):
    calls = []

    @job(**options)
    def sync(tenant: int, paused: bool | None = None) -> None:
        calls.append(tenant)
        if paused is not None:
            sync.set_limits(key=1, paused=paused)

    sync.enqueue_many([(1, True), (1,), (1,), (2,)])
    assert (postroom.drain().left, calls) == (2, [1, 2])
    sync.enqueue(3, paused=False)
    assert (postroom.drain().left, calls) == (0, [1, 2, 3, 1, 1])


def test_an_eager_test_runs_the_jobs_when_their_key_is_resumed(postroom):
    postroom.eager = True
    sync, calls = declare(**KEYED[0])
    sync.set_limits(key=1, paused=True)
    sync.enqueue_many([(1,), (2,)])
    assert calls == [2]
    sync.set_limits(key=1, paused=False)
    assert calls == [2, 1]


def test_the_result_of_a_paused_job_says_why_it_is_missing(postroom):
    sync, _ = declare(keep_results=60, **KEYED[0])
    sync.set_limits(key=1, paused=True)
    with pytest.raises(ResultTimeout, match="paused"):
        sync.result(sync.enqueue(1))


def test_limits_change_neither_the_order_nor_the_time_of_a_drain(postroom):
    sync, calls = declare(**KEYED[0])
    sync.set_limits(key=1, limit=1, rate="1/d")
    sync.set_limits(total_rate="1/d")
    sync.enqueue_many([(1,), (1,), (1,), (2,)])
    postroom.drain()
    assert calls == [1, 1, 1, 2]
    assert broker().ahead < 60


@pytest.mark.parametrize("is_eager", [False, True])
@pytest.mark.parametrize("has_pause", [False, True])
@pytest.mark.parametrize(("hold", "start_of_other"), [(True, 0), ("queue", 30)])
def test_a_hold_stops_its_tenant_or_the_queue(postroom, hold, start_of_other, has_pause, is_eager):
    postroom.eager = is_eager
    starts = []

    @job(**KEYED[0])
    def sync(tenant: int) -> None:
        starts.append((tenant, round(broker().ahead)))
        if len(starts) == 1:
            raise Retry(after=30, hold=hold)

    if has_pause:
        sync.set_limits(key=3, paused=True)
    sync.enqueue_many([(1,), (1,), (2,)])
    postroom.drain()
    assert sorted(starts) == [(1, 0), (1, 30), (1, 30), (2, start_of_other)]


@pytest.mark.parametrize("options", KEYED[:4])
def test_a_pause_stops_the_parallel_steps_of_a_flow(postroom, options):
    STEPS.clear()

    @flow(**options)
    def importing(run: Run, tenant: int) -> None:
        run.sleep(tenant)
        run.each(convert, [tenant] * 3)

    importing.enqueue_many([1, 2])
    assert (postroom.drain().left, STEPS) == (2, [1, 2, 2, 2])
    assert broker().controls.pauses("importing.steps", 1), "the broker holds the steps back, so that they do not poll"
    importing.enqueue(1)
    assert postroom.drain().left == 3
    importing.set_limits(key=1, paused=False)
    assert (postroom.drain().left, STEPS.count(1)) == (0, 6)


@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize(
    ("annotation", "key", "typed"),
    [
        (int, 7, "7"),
        (Any, 7, "7"),
        (str, "", ""),
        (str, "é" * 200, "é" * 200),
        (bool, True, "true"),
        (Region, "eu", "eu"),
        (Region, Region.EU, "Region.EU"),
        (UUID, UUID(int=171), UUID(int=171).hex.upper()),
        (Decimal, Decimal("1.50"), "1.500"),
        (datetime, datetime(2026, 1, 1, tzinfo=UTC), "2026-01-01T01:00:00+01:00"),
        (tuple[int, Region], (1, Region.EU), '[1, "eu"]'),
        (Secret, Secret("hunter2"), "hunter2"),
        (Secret, "hunter2", "hunter2"),
    ],
    ids=lambda value: type(value).__name__,
)
def test_a_key_is_named_as_in_a_call(postroom, annotation, key, typed, is_shared):
    options = {"queue": Queue("partner", **KEYED[0])} if is_shared else KEYED[0]
    sync, _ = declare(annotation, **options)
    sync.queue.set_limits(key=key, paused=True)
    sync.enqueue(key)
    assert postroom.drain().left == 1
    (pause,) = broker().controls.pauses(sync.queue.name, 10)
    assert "hunter2" not in repr(pause)
    assert {key_text(sync.queue, text, is_typed=True) for text in (typed, pause.key)} == {pause.key}


def test_a_key_of_several_fields_is_a_tuple(postroom):
    sync, _ = declare(Region, fair_by=("tenant", "page"))
    with pytest.raises(PostroomError, match="give a tuple"):
        sync.set_limits(key="eu", paused=True)
    sync.set_limits(key=("eu", 0), paused=True)
    sync.enqueue_many([(Region.EU,), (Region.EU, 1)])
    assert postroom.drain().left == 1


def test_a_key_function_beside_a_secret_needs_the_arguments(postroom):
    sync, _ = declare(Secret, fair_by=lambda call: call["tenant"].get_secret_value())
    with pytest.raises(PostroomError, match="may read a secret"):
        sync.set_limits(key="hunter2", paused=True)
    sync.set_limits(key={"tenant": Secret("hunter2")}, paused=True)
    sync.enqueue(Secret("hunter2"))
    assert postroom.drain().left == 1


def test_a_publisher_needs_only_the_queue(postroom):
    queue = Queue("events", **KEYED[0])
    queue.set_limits(key=1, paused=True)

    @assign_queue(queue)
    def consume(event: dict[str, int]) -> None: ...

    queue_json_publish(queue, {"tenant": 1})
    assert postroom.drain().left == 1


@pytest.mark.parametrize(
    ("options", "says"),
    [
        ({"key": None, "total_limit": 1}, "the key is None"),
        ({"key": "seven", "limit": 1}, "give a value of type int"),
        ({"key": True, "limit": 1}, "give a value of type int"),
        ({"key": 7, "limit": 1, "rate": "fast"}, "rate is 'fast'"),
        ({"key": 7, "pause": True}, "no option 'pause'.*paused"),
        ({"key": 7}, "nothing to change"),
        ({"limit": 1}, "counts each key"),
    ],
)
def test_a_mistake_changes_nothing(postroom, options, says):
    sync, _ = declare(**KEYED[0])
    with pytest.raises(PostroomError, match=says):
        sync.set_limits(**options)
    assert broker().controls.queues() == []


def test_the_last_change_wins_if_the_clock_is_set_back(postroom, monkeypatch):
    sync, _ = declare(**KEYED[0])
    sync.set_limits(key=1, limit=10, paused=True)
    monkeypatch.setattr(runtime.current(), "clock", lambda: 1000.0)
    sync.set_limits(key=1, paused=None)
    assert [(control.setting, control.value) for control in broker().controls.of_queue("sync", 9)] == [("limit", 10)]


def test_middleware_does_not_see_a_change(postroom):
    sync, _ = declare(**KEYED[0])
    published = []

    @around_publish
    def record(queue, events):
        published.append(queue)
        yield

    sync.set_limits(total_limit=1)
    sync.enqueue(1)
    assert published == ["sync"]
