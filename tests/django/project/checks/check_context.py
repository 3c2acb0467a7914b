"""No event inherits Django's per-request state from another event, or from the request that published it."""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import Context

import pytest
from django.core.cache import caches
from django.test import override_settings
from django.urls import get_script_prefix, get_urlconf, set_script_prefix, set_urlconf
from django.utils import timezone, translation

from postroom import assign_queue, queue_json_publish
from postroom.core.runtime import runtime
from postroom.django.connections import keep_caches, with_fresh_connections
from postroom.testing.room import Room

around = contextmanager(with_fresh_connections)


@pytest.fixture(autouse=True)
def _own_queues() -> Iterator[None]:
    before = runtime.swap(runtime.current().copy())
    yield
    runtime.swap(before)


def test_each_event_starts_with_the_default_language_time_zone_and_urls(postroom: Room) -> None:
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

    activate()  # as the middleware of a page does
    try:
        queue_json_publish("mails", "ada")
        queue_json_publish("mails", "bob")
        postroom.drain()
        assert translation.get_language() == "de"
    finally:
        translation.deactivate()
        timezone.deactivate()
        set_urlconf(None)
        set_script_prefix("/")
    assert contexts == [("en-us", "America/Chicago", None, "/")] * 2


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
