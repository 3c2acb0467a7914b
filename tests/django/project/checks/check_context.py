"""A job gets the language and the time zone of its enqueue, and none of Django's other state from anybody."""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import Context
from datetime import UTC, datetime, timedelta

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.core.cache import caches
from django.test import override_settings
from django.urls import get_script_prefix, get_urlconf, set_script_prefix, set_urlconf
from django.utils import timezone, translation

from postroom import AsyncRun, BatchWorker, Run, assign_queue, flow, job, queue_json_publish
from postroom.core.runtime import runtime
from postroom.django.connections import keep_caches, with_fresh_connections
from postroom.errors import PostroomError
from postroom.testing.room import Room

around = contextmanager(with_fresh_connections)


@pytest.fixture(autouse=True)
def _own_queues() -> Iterator[None]:
    before = runtime.swap(runtime.current().copy())
    yield
    runtime.swap(before)


def test_no_event_inherits_from_an_earlier_one_or_from_the_test(postroom: Room) -> None:
    contexts = []

    @assign_queue("mails")
    def send(event: str) -> None:
        zone = timezone.get_current_timezone_name()
        contexts.append((translation.get_language(), zone, get_urlconf(), get_script_prefix()))
        activate()

    def activate() -> None:
        translation.activate("de")
        timezone.activate("Asia/Tokyo")
        set_urlconf("elsewhere")
        set_script_prefix("/elsewhere/")

    queue_json_publish("mails", "ada")
    queue_json_publish("mails", "bob")
    activate()  # as the middleware of a page does
    try:
        postroom.drain()
        assert translation.get_language() == "de"
    finally:
        translation.deactivate()
        timezone.deactivate()
        set_urlconf(None)
        set_script_prefix("/")
    assert contexts == [("en-us", "America/Chicago", None, "/")] * 2


DEFAULT, GERMAN = "en-us America/Chicago", "de Europe/Berlin"


def locale(_: object = None) -> str:
    return f"{translation.get_language()} {timezone.get_current_timezone_name()}"


@contextmanager
def in_german() -> Iterator[None]:
    with translation.override("de"), timezone.override("Europe/Berlin"):
        yield


def test_a_job_and_its_retries_and_children_have_the_locale_of_the_enqueue(postroom: Room) -> None:
    seen = []

    @job("child")
    async def child() -> None:
        seen.extend([locale(), await sync_to_async(locale)()])

    @job("parent")
    def parent() -> None:
        seen.append(locale())
        if len(seen) == 1:
            raise ConnectionError
        child.enqueue()

    with in_german():
        async_to_sync(parent.aenqueue)()
    postroom.drain(raises=False)
    parent.enqueue()
    postroom.drain()
    assert seen == [GERMAN] * 4 + [DEFAULT] * 3


def test_a_fixed_offset_arrives(postroom: Room) -> None:
    offsets = []

    @job("offset")
    def note() -> None:
        offsets.append(timezone.localtime().utcoffset())

    with timezone.override(timezone.get_fixed_timezone(-210)):
        note.enqueue()
    postroom.drain()
    assert offsets == [timedelta(minutes=-210)]


def test_a_flow_keeps_its_locale_in_every_kind_of_step(postroom: Room) -> None:
    @flow("inner")
    async def inner(run: AsyncRun) -> list[str]:
        await run.sleep(60)
        return [locale(), await run.step(locale), *await run.each(locale, [1])]

    @flow("outer")
    def outer(run: Run) -> list[str]:
        run.sleep(60)
        return [locale(), run.step(locale), *run.each(locale, [1]), *run.step(inner)]

    with in_german():
        flow_id = outer.enqueue()
    postroom.advance(200)
    assert outer.status(flow_id).result == [GERMAN] * 6


def test_a_batch_has_the_defaults(postroom: Room) -> None:
    seen = []

    @assign_queue("views")
    class Counter(BatchWorker[int]):
        def consume_batch(self, events: list[int]) -> None:
            seen.append(locale())

    with in_german():
        queue_json_publish("views", 1)
    postroom.drain()
    assert seen == [DEFAULT]


@override_settings(USE_TZ=False, TIME_ZONE="Asia/Tokyo")
def test_a_project_without_use_tz_passes_its_local_times(postroom: Room) -> None:
    done = []

    @job("remind")
    def remind() -> None:
        done.append("job")

    @flow("follow_up")
    def follow_up(run: Run, moment: datetime) -> None:
        run.sleep(moment)
        with pytest.raises(TimeoutError):
            run.wait_for("paid", timeout=moment + timedelta(minutes=1))
        done.append("flow")

    moment = timezone.now() + timedelta(hours=2)
    remind.with_options(at=moment).enqueue()
    follow_up.enqueue(moment)
    postroom.advance(timedelta(minutes=119))
    assert done == []
    postroom.advance(timedelta(minutes=3))
    assert done == ["job", "flow"]


def test_a_project_with_use_tz_must_give_a_zone(postroom: Room) -> None:
    @job("remind")
    def remind() -> None: ...

    with pytest.raises(PostroomError, match="has no time zone"):
        remind.with_options(at=datetime.now(UTC).replace(tzinfo=None)).enqueue()


@override_settings(FORCE_SCRIPT_NAME="/shop")
def test_the_prefix_of_urls_is_set_on_each_thread() -> None:
    prefixes = []

    def consume() -> None:
        with around("q", ()):
            prefixes.append(get_script_prefix())

    thread = threading.Thread(target=consume)
    thread.start()
    thread.join()
    assert prefixes == ["/shop/"]


def test_a_thread_connects_to_its_cache_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(caches, "_connections", caches._connections)  # restored after the test
    keep_caches()
    first = Context().run(lambda: caches["default"])
    assert Context().run(lambda: caches["default"]) is first
    with ThreadPoolExecutor(1) as other:
        assert other.submit(lambda: caches["default"]).result() is not first
