"""Notifications through the queues ``push`` and ``push_devices``, to services that behave as the real ones."""

import asyncio
import itertools
import json
import logging
import os
import random
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from django.contrib.auth import HASH_SESSION_KEY, login
from django.contrib.auth.models import AnonymousUser, User
from django.core.exceptions import PermissionDenied
from django.core.management import call_command
from django.db import transaction
from django.test import Client, RequestFactory
from django.utils import timezone
from django.utils.functional import SimpleLazyObject
from django.utils.http import urlsafe_base64_decode as decode
from django.utils.http import urlsafe_base64_encode as encode

from postroom import Bury, Retry, queue_json_publish
from postroom.base.problem import headline
from postroom.processors import breaker, forget
from postroom.processors.breaker import Paused
from postroom.processors.push import client, devices
from postroom.processors.push.answers import Later, Refused
from postroom.processors.push.browsers import encrypt
from postroom.processors.push.devices import register_apns, register_browser, register_fcm
from postroom.processors.push.keep import expired
from postroom.processors.push.models import Device, InFlight, Login, SwitchedOff
from postroom.processors.push.notifications import Notification, push, withdraw
from postroom.processors.push.ordering import begin_turns
from postroom.processors.push.queues import DevicePush, device_pushes
from postroom.processors.push.services import Services
from postroom.testing import faults
from testbed.push_services import (
    API_DISABLED,
    APNS,
    FCM,
    GOOGLE_LOGIN,
    MOZILLA,
    PushServices,
    Reply,
    Request,
    apple_error_through_firebase,
    firebase_error,
)
from tests.cleaning import delete_expired_rows

IPHONE, TEST_IPHONE = "a1" * 32, "b2" * 32
ANDROID, OLD_ANDROID = "dR3kJ9fT0kqXw1Yl5mN2aB", "dR3kJ9fT0kqX:APA91bH"
BROWSER = f"https://{MOZILLA}/wpush/v2/ada"


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PushServices]:
    with PushServices(tmp_path_factory.mktemp("services")) as services:
        yield services


@pytest.fixture
def services(
    running: PushServices, postroom: Any, settings: Any, db: None, monkeypatch: pytest.MonkeyPatch
) -> PushServices:
    for name, value in running.environment.items():
        monkeypatch.setenv(name, value)
    for name, value in running.settings.items():
        setattr(settings, name, value)
    running.fault = lambda request: None
    running.received.clear()
    running.connections.clear()
    running.apple_tokens.clear()
    return running


@pytest.fixture
def ada(services: PushServices) -> str:
    """A user with a device of each kind."""
    register_apns("ada", IPHONE.upper())
    register_apns("ada", TEST_IPHONE, sandbox=True)
    register_fcm("ada", ANDROID)
    register_fcm("ada", OLD_ANDROID)
    register_browser("ada", services.subscription("ada"))
    return "ada"


@pytest.mark.medium
def test_each_kind_of_device_gets_its_own_format(ada: str, services: PushServices, postroom: Any) -> None:
    register_fcm("bob", "bobs-installation-id")
    push(ada, Notification("Grüße", "Lunch?", url="/lunch/", tag="channel:3"))
    assert postroom.drain().done == 1
    push_by_address = {delivery.address: delivery for delivery in services.received}
    assert push_by_address.keys() == {IPHONE, TEST_IPHONE, ANDROID, OLD_ANDROID, BROWSER}
    assert len(services.received) == 5
    assert len({delivery.id for delivery in services.received}) == 1
    apple = {"aps": {"alert": {"title": "Grüße", "body": "Lunch?"}, "sound": "default"}, "url": "/lunch/"}
    assert push_by_address[IPHONE].content == apple
    android = push_by_address[ANDROID].content
    assert (android["notification"], android["data"]) == ({"title": "Grüße", "body": "Lunch?"}, {"url": "/lunch/"})
    assert (android["apns"]["payload"], android["android"]["collapse_key"]) == (apple, push_by_address[ANDROID].id)
    browser = push_by_address[BROWSER].content
    assert time.time() - 60 < browser.pop("sent") < time.time()
    assert browser == {"title": "Grüße", "body": "Lunch?", "url": "/lunch/", "tag": "channel:3"}


def test_push_accepts_the_user_of_a_request(db: None, postroom: Any) -> None:
    push(SimpleLazyObject(lambda: User(pk=7)), Notification("Hello"))
    (event,) = postroom.published("push")
    assert event.users == ["7"]


@pytest.mark.medium
def test_many_devices_take_few_connections(services: PushServices, postroom: Any) -> None:
    users = [User(pk=number) for number in range(120)]
    for user in users:
        register_apns(user, f"{user.pk:064x}")
    push(users, Notification("Hello"))
    postroom.drain()
    assert len({delivery.address for delivery in services.received}) == len(services.received) == 120
    assert services.connections[APNS] <= 20
    assert len(services.apple_tokens) == 1
    assert len({delivery.id for delivery in services.received}) == 1


@pytest.mark.medium
def test_only_failing_devices_are_retried(ada: str, services: PushServices, postroom: Any) -> None:
    """The first answers are errors of all kinds. Everybody gets it in the end, and only once."""
    wrong = {
        IPHONE: [Reply(429, {"reason": "TooManyRequests"}, {"retry-after": "120"}), Reply(503)],
        ANDROID: [Reply(500, {"error": {"status": "INTERNAL"}})],
        BROWSER: [Reply(503, headers={"retry-after": "Fri, 31 Dec 1999 23:59:59 GMT"}), Reply(502)],
    }
    asked: Counter[str] = Counter()

    def fault(request: Request) -> Reply | None:
        if request.host == GOOGLE_LOGIN:
            return None
        asked[request.address] += 1
        replies = wrong.get(request.address)
        return replies.pop(0) if replies else None

    services.fault = fault
    push(ada, Notification("Hello"))
    drained = postroom.drain(raises=False)
    assert (drained.done, drained.retried, drained.failed) == (4, 0, 2)
    assert asked == {IPHONE: 3, ANDROID: 2, BROWSER: 3, TEST_IPHONE: 1, OLD_ANDROID: 1}
    assert sorted(delivery.address for delivery in services.received) == sorted(asked)


@pytest.mark.slow
def test_retry_after_pauses_requests_to_the_service(
    services: PushServices, postroom: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only five devices, and the retry of the last one, may cause requests."""
    monkeypatch.setattr(device_pushes, "max_attempts", 2)
    asked = []

    def fault(request: Request) -> Reply:
        asked.append(request)
        return Reply(503, headers={"retry-after": "3600"})

    services.fault = fault
    for number in range(120):
        register_apns(number, f"{number:064x}")
    push(range(120), Notification("Hello"))
    assert postroom.drain(raises=False).buried == 120
    assert len(asked) <= 6


@pytest.fixture
def advance(monkeypatch: pytest.MonkeyPatch) -> Callable[[float], None]:
    """Returns a function that moves the clock forward by some seconds."""
    steps: list[float] = []
    real_time, real_now = time.time, timezone.now
    monkeypatch.setattr(time, "time", lambda: real_time() + sum(steps))
    monkeypatch.setattr(timezone, "now", lambda: real_now() + timedelta(seconds=sum(steps)))
    return steps.append


@pytest.mark.medium
@pytest.mark.parametrize(
    ("reply", "failures_to_pause"),
    [
        (Reply(500, {"reason": "InternalServerError"}), 5),
        (Reply(429, {"reason": "TooManyProviderTokenUpdates"}), 1),
        (Reply(503, {"reason": "ServiceUnavailable"}, {"retry-after": "2000"}), 5),
        (Reply(403, {"reason": "InvalidProviderToken"}), 1),
        (Reply(403, {"reason": "BadEnvironmentKeyInToken"}), 1),
        (Reply(400, {"reason": "DeviceTokenNotForTopic"}), 5),
    ],
)
def test_a_paused_service_is_probed(reply, failures_to_pause, services, monkeypatch):
    steps: list[float] = []
    monkeypatch.setattr(breaker, "time", SimpleNamespace(monotonic=lambda: sum(steps)))
    for number in range(20):
        register_apns(number, f"{number:064x}")
    phones = list(Device.objects.all())
    broken, healthy = phones[:failures_to_pause], phones[5:]
    sender = Services()
    event_ids = map(str, itertools.count())

    async def send(device):
        with suppress(Later, Paused, Retry):
            await sender.send(next(event_ids), device, DevicePush(device.pk, "", "id", 0, Notification("Hi")), 60)

    async def count_requests(batch, *, is_failing):
        asked = []
        services.fault = lambda request: asked.append(request) or (reply if is_failing else None)
        await asyncio.gather(*map(send, batch))
        return len(asked)

    async def story():
        assert await count_requests(broken, is_failing=True) == failures_to_pause
        assert await count_requests(healthy, is_failing=True) == 0
        steps.append(60)
        assert await count_requests(healthy, is_failing=True) == 1
        steps.append(60)
        assert await count_requests(healthy, is_failing=False) == 1
        assert await count_requests(healthy, is_failing=False) == 15
        if reply.status >= 500:
            assert await count_requests(broken, is_failing=True) == 5
            assert await count_requests(healthy, is_failing=False) == 15, "they have failed before"
        await sender.client.close()

    asyncio.run(story())


@pytest.mark.medium
@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (2, 3))])
def test_each_device_ends_with_the_newest_whatever_another_answers(seed, services, postroom):
    """Ada's devices fail at random, and her retries wait while more is sent. Bob's must get everything at once."""
    draw = random.Random(seed)
    for user, token in (("ada", IPHONE), ("bob", TEST_IPHONE)):
        register_apns(user, token)
        register_fcm(user, f"installation-{user}")
        register_browser(user, services.subscription(user))
    errors = [Reply(500), Reply(502), Reply(429), Reply(503, headers={"retry-after": "900"}), None]
    replies = {address: draw.choices(errors, k=10) for address in (IPHONE, "installation-ada", BROWSER)}
    services.fault = lambda request: left.pop() if (left := replies.get(request.address)) else None
    newest = {}

    def assert_newest(user):
        for device in Device.objects.filter(user=user):
            pushes = [delivery for delivery in services.received if delivery.address == device.address]
            assert sorted({delivery.id: delivery.title for delivery in pushes}.values()) == sorted(newest.values())
            if device.kind == "browser":
                badges = [delivery.content["badge"] for delivery in pushes if "badge" in delivery.content]
                assert badges[-1] == max(map(int, newest.values()))

    for number in range(10):
        tag = draw.choice("abc")
        newest[tag] = str(number)
        push(["ada", "bob"], Notification(str(number), tag=tag, badge=number))
        if draw.random() < 0.6:
            with suppress(Later):
                postroom.drain()
            assert_newest("bob")
    assert postroom.drain(raises=False).buried == 0
    assert_newest("ada")
    assert_newest("bob")
    assert not InFlight.objects.exists()


@pytest.mark.databases("sqlite", "postgres")
def test_a_newer_notification_waits_for_an_older_one_in_flight(db, advance):
    def must_wait(sent, *keys):
        turns = begin_turns([DevicePush(key, "ada", "id", sent, Notification("Hello")) for key in keys])
        return [turn.must_wait for turn in turns]

    assert must_wait(1, 7) == [False]
    assert must_wait(2, 7, 8) == [True, False]
    advance(121)  # the first worker was killed
    assert must_wait(2, 7) == [False]


def test_an_announcement_that_is_delivered_twice_is_fanned_out_once(services, postroom):
    register_apns(0, IPHONE)
    push(range(50), Notification("Hello"))
    with faults(twice=1.0):
        postroom.drain("push")
    assert len(postroom.published("push_devices")) == 1


@pytest.mark.medium
def test_events_of_earlier_releases_are_sent(ada, services, postroom):
    shown = {"title": "Hello", "body": "", "url": "", "tag": "a"}
    queue_json_publish("push", {"users": [ada], "id": "a", "notification": shown})
    key = Device.objects.get(address=BROWSER).pk
    queue_json_publish(
        "push_devices", {"device": key, "user": ada, "id": "b", "sent": time.time(), "notification": shown}
    )
    postroom.drain()
    assert Counter(delivery.id for delivery in services.received) == {"a": 5, "b": 1}


def test_retry_after_zero_does_not_pause_the_service(services: PushServices, postroom: Any) -> None:
    wrong = [Reply(503, headers={"retry-after": "0"})]
    services.fault = lambda request: wrong.pop() if wrong else None
    register_apns("ada", IPHONE)
    push("ada", Notification("Hello"))
    postroom.drain(raises=False)
    assert len(services.received) == 1


def test_a_short_pause_is_not_a_failed_attempt(services: PushServices, postroom: Any) -> None:
    """A service that limits how much we send would otherwise get most notifications minutes later."""
    busy = [Reply(429, {"reason": "TooManyProviderTokenUpdates"}, {"retry-after": "1"})]
    services.fault = lambda request: busy.pop() if busy else None
    register_apns("ada", IPHONE)
    register_apns("bob", "c3" * 32)
    push("ada", Notification("Hello"))
    push("bob", Notification("Hello"))
    assert postroom.drain(raises=False).failed == 0
    assert len(services.received) == 2


@pytest.mark.medium
def test_one_error_among_many_successes_stops_nobody(services: PushServices, postroom: Any) -> None:
    wrong = [Reply(500, {"reason": "InternalServerError"})]
    services.fault = lambda request: wrong.pop() if wrong else None
    for number in range(100):
        register_apns(number, f"{number:064x}")
    push(range(100), Notification("Hello"))
    postroom.drain(raises=False)
    assert len(services.received) == 100


@pytest.mark.medium
@pytest.mark.parametrize(
    ("address", "reply"),
    [
        (ANDROID, firebase_error(400, "INVALID_ARGUMENT", "Invalid value at 'message.data[token]'")),
        (ANDROID, apple_error_through_firebase(400, "BadCollapseId")),
        (BROWSER, Reply(413, {"errno": 104})),
        (IPHONE, Reply(400, {"reason": "BadCollapseId"})),
        (IPHONE, Reply(413, {"reason": "PayloadTooLarge"})),
        (BROWSER, Reply(400, {"errno": 110})),
    ],
)
def test_a_permanent_refusal_is_buried_without_a_retry(
    address: str, reply: Reply, ada: str, services: PushServices, postroom: Any
) -> None:
    asked: Counter[str] = Counter()

    def fault(request: Request) -> Reply | None:
        if request.host == GOOGLE_LOGIN:
            return None
        asked[request.address] += 1
        return reply if request.address == address else None

    services.fault = fault
    push(ada, Notification("Hello"))
    drained = postroom.drain(raises=False)
    assert (drained.done, drained.failed, drained.buried) == (1, 0, 1)
    assert asked[address] == 1
    assert Device.objects.count() == 5, "the settings may be wrong"


@pytest.mark.medium
@pytest.mark.parametrize(
    ("register", "reply"),
    [
        (register_apns, Reply(400, {"reason": "DeviceTokenNotForTopic"})),
        (register_apns, Reply(403, {"reason": "Forbidden"})),
        (register_fcm, firebase_error(403, "SENDER_ID_MISMATCH", "SenderId mismatch")),
    ],
)
@pytest.mark.parametrize("users", [[], list(range(30))], ids=["single", "announcement"])
def test_a_device_of_another_app_is_buried_if_others_work(register, reply, users, services, postroom):
    register("ada", IPHONE)
    register("bob", TEST_IPHONE)
    services.fault = lambda request: reply if request.host != GOOGLE_LOGIN and request.address == IPHONE else None
    for user in ("bob", "ada"):
        push([user, *users], Notification("Hello"))
    drained = postroom.drain(raises=False)
    assert (drained.buried, drained.failed) == (1, 0)
    assert [delivery.address for delivery in services.received] == [TEST_IPHONE]


@pytest.mark.medium
def test_a_silent_service_does_not_stop_the_others(
    ada: str, services: PushServices, postroom: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(client.TIMEOUTS, "read", 0.5)
    silent = [Reply(silent=True)] * 3
    services.fault = lambda request: silent.pop() if request.host == MOZILLA and silent else None
    push(ada, Notification("Hello"))
    drained = postroom.drain(raises=False)
    assert drained.buried == 0
    assert drained.failed >= 2
    # On a busy machine another service may exceed this short timeout too, and then gets its notification again.
    assert len({delivery.address for delivery in services.received}) == 5


@pytest.mark.medium
def test_a_lost_answer_is_repeated_with_the_same_id(ada: str, services: PushServices, postroom: Any) -> None:
    cut = [APNS, FCM, MOZILLA]

    def fault(request: Request) -> Reply | None:
        if request.host in cut:
            cut.remove(request.host)
            return Reply(cut=True)
        return None

    services.fault = fault
    push(ada, Notification("Hello"))
    postroom.drain()
    assert len(services.received) >= 8
    assert len({delivery.id for delivery in services.received}) == 1
    assert len({delivery.address for delivery in services.received}) == 5


@pytest.mark.slow
def test_lost_connections_do_not_exhaust_the_pool(services: PushServices, postroom: Any) -> None:
    """A worker may have 20 connections. The service closes 60, and then the notification arrives."""
    left = [Reply(cut=True)] * 60
    services.fault = lambda request: left.pop() if left else None
    register_apns("ada", IPHONE)
    push("ada", Notification("Hello"))
    assert postroom.drain(raises=False).failed == 29
    assert len({delivery.id for delivery in services.received}) == 1


@pytest.mark.medium
def test_crashes_and_duplicates_keep_a_notifications_id(ada: str, services: PushServices, postroom: Any) -> None:
    for number in range(5):
        push(ada, Notification(f"number {number}"))
    with faults(twice=0.3, out_of_order=0.3, crash_after_effect=0.3):
        postroom.drain()
    ids = {(delivery.title, delivery.id) for delivery in services.received}
    assert len(ids) == 5
    assert {(delivery.address, delivery.id) for delivery in services.received} == {
        (address, identity) for address in (IPHONE, TEST_IPHONE, ANDROID, OLD_ANDROID, BROWSER) for _, identity in ids
    }


def test_devices_that_are_gone_are_deleted(ada: str, services: PushServices, postroom: Any) -> None:
    invalid = "The registration token is not a valid FCM registration token"
    answers = {
        IPHONE: Reply(410, {"reason": "Unregistered", "timestamp": int(time.time() * 1000) + 1000}),
        TEST_IPHONE: Reply(400, {"reason": "BadDeviceToken"}),
        ANDROID: firebase_error(404, "UNREGISTERED", "Requested entity was not found."),
        OLD_ANDROID: firebase_error(400, "INVALID_ARGUMENT", invalid),
        BROWSER: Reply(410),
    }
    services.fault = lambda request: None if request.host == GOOGLE_LOGIN else answers[request.address]
    push(ada, Notification("Hello"))
    assert postroom.drain().done == 1
    assert not Device.objects.exists()


def test_a_token_that_only_a_field_violation_names_is_deleted(services, postroom):
    register_fcm("ada", ANDROID)
    violations = [{"field": "message.token", "description": "Invalid registration token"}]
    detail = {"@type": "type.googleapis.com/google.rpc.BadRequest", "fieldViolations": violations}
    answer = firebase_error(400, "INVALID_ARGUMENT", "Request contains an invalid argument.", detail)
    services.fault = lambda request: answer if request.host == FCM else None
    push("ada", Notification("Hello"))
    assert postroom.drain().done == 1
    assert not Device.objects.exists()


def test_a_notification_is_sent_again_after_an_idle_timeout(ada, services, postroom):
    timeouts = {
        IPHONE: Reply(400, {"reason": "IdleTimeout"}),
        ANDROID: apple_error_through_firebase(400, "IdleTimeout"),
    }
    services.fault = lambda request: None if request.host == GOOGLE_LOGIN else timeouts.pop(request.address, None)
    push(ada, Notification("Hello"))
    assert postroom.drain(raises=False).buried == 0
    assert {IPHONE, ANDROID} <= {delivery.address for delivery in services.received}


@pytest.mark.parametrize(
    ("status", "reason"), [(400, "BadDeviceToken"), (410, "Unregistered"), (410, "ExpiredToken")]
)
def test_a_dead_iphone_behind_firebase_is_deleted(status, reason, services, postroom):
    register_fcm("ada", ANDROID)
    services.fault = lambda request: apple_error_through_firebase(status, reason) if request.host == FCM else None
    push("ada", Notification("Hello"))
    assert postroom.drain(raises=False).buried == 0
    assert not Device.objects.exists()


WRONG_SETTINGS = {
    "403 BadEnvironmentKeyInToken": (APNS, Reply(403, {"reason": "BadEnvironmentKeyInToken"})),
    "403 SERVICE_DISABLED: Firebase Cloud Messaging API has not been used": (FCM, API_DISABLED),
    "THIRD_PARTY_AUTH_ERROR: InvalidProviderToken": (FCM, apple_error_through_firebase(403, "InvalidProviderToken")),
    "DeviceTokenNotForTopic": (FCM, apple_error_through_firebase(400, "DeviceTokenNotForTopic")),
    "TopicDisallowed": (FCM, apple_error_through_firebase(400, "TopicDisallowed")),
    "400 invalid_grant: Invalid JWT Signature.": (
        GOOGLE_LOGIN,
        Reply(400, {"error": "invalid_grant", "error_description": "Invalid JWT Signature."}),
    ),
    "403 BadJwtToken": (MOZILLA, Reply(403, {"reason": "BadJwtToken"})),
    "400 BadVapidPublicKey": (MOZILLA, Reply(400, {"reason": "BadVapidPublicKey"})),
    "400 VapidPkHashMismatch": (MOZILLA, Reply(400, {"reason": "VapidPkHashMismatch"})),
    "401 Unauthorized: Invalid token": (MOZILLA, Reply(401, {"error": "Unauthorized", "message": "Invalid token"})),
}


@pytest.mark.parametrize("words", WRONG_SETTINGS)
def test_wrong_settings_keep_the_device_and_show_the_reason(words, services, postroom):
    host, reply = WRONG_SETTINGS[words]
    if host == MOZILLA:
        register_browser("ada", services.subscription("ada"))
    else:
        (register_apns if host == APNS else register_fcm)("ada", IPHONE)
    services.fault = lambda request: reply if request.host == host else None
    push("ada", Notification("Hello"))
    errors = []
    try:
        postroom.drain()
    except (Bury, Refused) as error:
        errors.append(error)
    assert [isinstance(error, Refused) for error in errors] == [True]
    assert words in headline(str(errors[0]))
    assert Device.objects.count() == 1


def test_iphones_back_off_while_firebase_has_a_revoked_apple_key(services):
    for number in range(10):
        register_fcm(number, f"installation-{number}")
    register_fcm("ada", ANDROID)
    *iphones, android = Device.objects.order_by("pk")
    revoked = apple_error_through_firebase(403, "InvalidProviderToken")
    services.fault = lambda request: revoked if request.host == FCM and request.address != ANDROID else None
    sender = Services()

    async def send(device):
        await sender.send(str(device.pk), device, DevicePush(device.pk, "", "id", 0, Notification("Hi")), 60)

    async def story():
        pauses = [(await asyncio.gather(send(iphone), return_exceptions=True))[0] for iphone in iphones]
        await send(android)
        await sender.client.close()
        return pauses

    for pause in asyncio.run(story()):
        assert isinstance(pause, Paused)
        assert 5 <= pause.delay(waited=0) <= 10
        assert 50 <= pause.delay(waited=100) <= 100
        assert pause.delay(waited=80_000) <= 900
    assert [delivery.address for delivery in services.received] == [ANDROID]


def test_a_device_that_has_registered_again_stays(ada: str, services: PushServices, postroom: Any) -> None:
    """Apple says since when the token was not valid. For the others it is the time of our request."""
    an_hour_ago = int(time.time() - 3600) * 1000

    def fault(request: Request) -> Reply | None:
        if request.host == APNS:
            return Reply(410, {"reason": "Unregistered", "timestamp": an_hour_ago})
        if request.host == MOZILLA:
            return Reply(410)
        return None

    services.fault = fault
    Device.objects.filter(address=BROWSER).update(registered=time.time() + 60)
    push(ada, Notification("Hello"))
    postroom.drain()
    assert Device.objects.count() == 5


@pytest.mark.medium
def test_tokens_are_renewed(ada: str, services: PushServices, postroom: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """APNs says that it has expired, Firebase answers 401. Each is asked for a new one once, and nothing is lost."""
    users = [f"user {number}" for number in range(5)]
    for number, user in enumerate(users):
        register_apns(user, f"{number:064x}")
        register_fcm(user, f"installation-{number}")
    expired: set[str] = set()

    def fault(request: Request) -> Reply | None:
        token = request.headers.get("authorization", "")
        if request.host == APNS and expired in (set(), {token}):
            expired.add(token)
            return Reply(403, {"reason": "ExpiredProviderToken"})
        if request.path.startswith("/v1/") and token == f"Bearer access-{before + 1}":
            return Reply(401, {"error": {"code": 401}})
        return None

    before = services.logins
    services.fault = fault
    push(users, Notification("Hello"))
    assert postroom.drain().done == 1
    assert len(services.received) == 10
    assert services.logins == before + 2
    assert len(services.apple_tokens | expired) == 2


@pytest.mark.medium
def test_long_texts_are_cut(ada: str, services: PushServices, postroom: Any) -> None:
    url = "/" + "x" * 999
    push(ada, Notification("💌" * 1000, "\x01é\n" + "💌" * 5000, url=url, tag="💌" * 100))
    assert postroom.drain().done == 1
    contents = {delivery.address: delivery.content for delivery in services.received}
    assert len(contents) == 5
    assert contents[BROWSER]["title"] == "💌" * 99 + "…"
    assert contents[BROWSER]["body"] == " é\n" + "💌" * 496 + "…"
    with pytest.raises(ValueError, match="1000 bytes"):
        push(ada, Notification("Hello", url=url + "x"))


@pytest.mark.medium
@pytest.mark.parametrize("badge", [0, 2**31 - 1])
def test_badge_and_data_fit_every_service(badge, ada, services, postroom):
    data = {"thread": "é" * 993}
    push(ada, Notification("💌" * 100, '💌"' * 250, url="/" * 1000, tag="💌" * 100, badge=badge, data=data))
    assert postroom.drain().done == 1
    contents = {delivery.address: delivery.content for delivery in services.received}
    apple, android, browser = contents[IPHONE], contents[ANDROID], contents[BROWSER]
    assert (
        apple["aps"]["badge"] == android["android"]["notification"]["notification_count"] == browser["badge"] == badge
    )
    assert apple["thread"] == android["data"]["thread"] == browser["data"]["thread"] == data["thread"]
    assert browser["body"].endswith("…")


def test_an_invalid_badge_or_data_is_refused(db, postroom):
    wrong: list[dict[str, Any]] = [{"badge": badge} for badge in (-1, True, "3", 2**31)]
    wrong += [{"data": data} for data in (None, "{}", {"id": 1}, {"aps": ""}, {"google.x": ""}, {"id": "é" * 1000})]
    for fields in [*wrong, {"url": '"' * 1000, "data": {"id": "x" * 1900}}]:
        with pytest.raises(ValueError, match=r"badge|data"):
            push("ada", Notification("Hello", **fields))
    assert not postroom.published("push")


@pytest.mark.medium
def test_notifications_with_one_tag_share_an_id(ada: str, services: PushServices, postroom: Any) -> None:
    for tag in ("channel:3", "channel:3", "", ""):
        push(ada, Notification("Hello", tag=tag))
        postroom.drain()
    ids = [delivery.id for delivery in services.received if delivery.address == IPHONE]
    assert len(ids) == 4
    assert len(set(ids)) == 3


@pytest.mark.medium
def test_withdraw_sends_a_withdrawal_to_the_devices(ada: str, services: PushServices, postroom: Any) -> None:
    push(ada, Notification("Hello", tag="channel:3"))
    assert postroom.drain().done == 1
    withdraw(ada, "channel:3")
    assert postroom.drain().done == 1
    shown = {delivery.id for delivery in services.received if delivery.title}
    contents = {delivery.address: delivery.content for delivery in services.received if not delivery.title}
    assert contents.keys() == {IPHONE, TEST_IPHONE, ANDROID, OLD_ANDROID}
    assert {contents[IPHONE]["withdraw"]} == {contents[ANDROID]["data"]["withdraw"]} == shown
    assert contents[ANDROID]["android"]["priority"] == "normal"
    assert contents[ANDROID]["apns"]["headers"]["apns-expiration"] == "0"


@pytest.mark.medium
def test_a_withdrawn_notification_is_not_sent(ada: str, services: PushServices, postroom: Any) -> None:
    """A notification may still wait when it is withdrawn, as after an outage of a push service."""
    push([ada, *range(30)], Notification("Old", tag="channel:3"))
    withdraw(ada, "channel:3")
    postroom.drain()
    push(ada, Notification("New", tag="channel:3"))
    postroom.drain()
    assert Counter(delivery.title for delivery in services.received) == {"New": 5, "": 4}


def test_hidden_content_reaches_neither_the_queue_nor_the_service(
    ada: str, services: PushServices, postroom: Any, settings: Any
) -> None:
    settings.PUSH_HIDE_CONTENT = "New message"
    push(ada, Notification("Your diagnosis", "It is serious"))
    (event,) = postroom.published("push")
    assert "diagnosis" not in str(event)
    postroom.drain()
    assert {delivery.title for delivery in services.received} == {"New message"}
    assert "serious" not in str(services.received)


def test_a_transaction_that_is_rolled_back_sends_nothing(ada: str, services: PushServices, postroom: Any) -> None:
    with transaction.atomic():
        push(ada, Notification("Hello"))
        transaction.set_rollback(True)
    assert postroom.drain().done == 0


@pytest.mark.medium
def test_push_can_be_switched_off_and_a_user_forgotten(ada: str, services: PushServices, postroom: Any) -> None:
    devices.switch_off(ada)
    assert not devices.is_on(ada)
    push(ada, Notification("Hello"))
    postroom.drain()
    assert services.received == []
    devices.switch_on(ada)
    assert devices.is_on(ada)
    devices.unregister("bob", IPHONE)
    devices.unregister(ada, IPHONE)
    push(ada, Notification("Hello"))
    postroom.drain()
    assert len(services.received) == 4
    devices.switch_off(ada)
    forget(ada)
    assert (Device.objects.count(), SwitchedOff.objects.count()) == (0, 0)


@pytest.mark.parametrize(
    "meanwhile",
    [
        lambda user, subscription: register_browser("the next user of this browser", subscription),
        lambda user, subscription: devices.switch_off(user),
        lambda user, subscription: devices.unregister(user),
        lambda user, subscription: User.objects.update(is_active=False),
        lambda user, subscription: (user.set_password("new"), user.save()),
    ],
    ids=["other user", "switched off", "unregistered", "not active", "new password"],
)
def test_a_notification_that_waits_is_for_its_user_only(
    meanwhile: Callable[[User, dict[str, Any]], object], services: PushServices, postroom: Any
) -> None:
    user, subscription = User.objects.create(username="ada"), services.subscription("ada")
    register_browser(user, subscription)
    push(user, Notification("Your salary"))
    services.fault = lambda request: Reply(503)
    with pytest.raises(Later):
        postroom.drain()
    services.fault = lambda request: None
    meanwhile(user, subscription)
    assert postroom.drain().done == 1
    assert services.received == []


@pytest.mark.medium
@pytest.mark.parametrize("has_hash", [True, False], ids=["new phones", "phones of release 0.10"])
@pytest.mark.parametrize("ending", ["new password", "deactivation", "deletion"])
def test_phones_are_not_notified_after_access_has_ended(ending, has_hash, services, postroom):
    user = User.objects.create(username="ada")
    register_apns(user, IPHONE)
    register_fcm(user.pk, ANDROID)
    if not has_hash:
        Device.objects.update(session="")
    assert _is_notified(user, services, postroom)
    if ending == "new password":
        User.objects.update(password="new")
    elif ending == "deactivation":
        User.objects.update(is_active=False)
    else:
        User.objects.all().delete()
    assert not _is_notified(user, services, postroom)


@pytest.mark.medium
def test_only_a_phone_that_registers_again_is_notified_after_a_new_password(services, postroom):
    user = User.objects.create(username="ada")
    register_apns(user, IPHONE)
    register_fcm(user, ANDROID)
    user.set_password("new")
    user.save()
    register_fcm(user, ANDROID)
    assert _is_notified(user, services, postroom)
    assert [delivery.address for delivery in services.received] == [ANDROID]


@pytest.mark.parametrize("nobody", [None, AnonymousUser(), SimpleLazyObject(AnonymousUser)], ids=str)
def test_an_anonymous_user_is_refused(nobody, services, postroom):
    for call in (
        lambda: register_apns(nobody, IPHONE),
        lambda: register_fcm(nobody, ANDROID),
        lambda: register_browser(nobody, services.subscription("ada")),
        lambda: push(nobody, Notification("Hello")),
        lambda: push([7, nobody], Notification("Hello")),
        lambda: withdraw(nobody, "tag"),
    ):
        with pytest.raises(ValueError, match="need a user with an id"):
            call()
    assert (Device.objects.count(), postroom.published("push")) == (0, [])


def test_old_devices_are_deleted(ada: str, services: PushServices, postroom: Any, settings: Any) -> None:
    settings.PUSH_KEEP_DEVICES = 3600
    Device.objects.filter(address=IPHONE).update(registered=time.time() - 3700)
    delete_expired_rows(expired)
    assert not Device.objects.filter(address=IPHONE).exists()
    assert Device.objects.count() == 4


def test_a_phone_belongs_to_its_last_user(ada: str, services: PushServices) -> None:
    register_apns("bob", IPHONE)
    assert Device.objects.get(address=IPHONE).user == "bob"
    for number in range(25):
        register_fcm("bob", f"installation-{number}")
    assert Device.objects.filter(user="bob").count() == 20
    assert not Device.objects.filter(address=IPHONE).exists()


def test_knowing_the_address_is_not_enough_to_take_over_a_browser(ada: str, services: PushServices) -> None:
    stolen = services.subscription("mallory") | {"endpoint": BROWSER}
    with pytest.raises(PermissionDenied):
        register_browser("mallory", stolen)
    assert Device.objects.get(address=BROWSER).user == "ada"


@pytest.mark.parametrize(
    "endpoint",
    [
        "http://updates.push.services.mozilla.com/wpush/v2/a",
        "https://localhost/",
        "https://169.254.169.254/latest/meta-data/",
        "https://fcm.googleapis.com.example.com/",
        "https://evilpush.apple.com/",
        "https://fcm.googleapis.com:8443/",
        "https://fcm.googleapis.com@localhost/",
        "https://localhost#@fcm.googleapis.com/",
        "https://localhost\\@fcm.googleapis.com/",
        "https://fcm.googleapis.com/\r\nHost: localhost",
        "https://[::ffff:10.0.0.5].push.apple.com/",
        "https://ada:secret@web.push.apple.com/",
        "file:///etc/passwd",
        "//fcm.googleapis.com/",
        "https://[::1",
        "",
    ],
)
def test_only_push_services_are_called(endpoint: str, services: PushServices) -> None:
    with pytest.raises(ValueError):
        register_browser("mallory", services.subscription("mallory") | {"endpoint": endpoint})
    assert not Device.objects.exists()


@pytest.mark.parametrize(
    "host",
    [
        "fcm.googleapis.com",
        "jmt17.google.com",
        "updates.push.services.mozilla.com",
        "web.push.apple.com",
        "wns2-par02p.notify.windows.com",
    ],
)
def test_the_push_services_of_browsers_are_known(host: str, services: PushServices) -> None:
    register_browser("ada", services.subscription("ada") | {"endpoint": f"https://{host}/fcm/send/x"})
    assert Device.objects.count() == 1


def test_unlisted_push_services_are_refused(services: PushServices, postroom: Any, settings: Any) -> None:
    settings.PUSH_BROWSER_SERVICES = ["push.example.com"]
    with pytest.raises(ValueError, match="PUSH_BROWSER_SERVICES"):
        register_browser("ada", services.subscription("ada"))
    register_browser("ada", services.subscription("ada") | {"endpoint": "https://push.example.com/1"})
    settings.PUSH_BROWSER_SERVICES = []
    push("ada", Notification("Hello"))
    with pytest.raises(Refused, match="PUSH_BROWSER_SERVICES"):
        postroom.drain()
    assert not services.connections
    assert Device.objects.exists(), "the setting may be wrong"


def test_a_subscription_waits_for_its_key(services: PushServices, postroom: Any, settings: Any) -> None:
    """The worker's settings may lack the key by mistake."""
    key = settings.PUSH_VAPID_KEY = "yfWPiYE-n46HLnH0KqZOF1fJJU3MYrct3AELtAQ-oRw"
    register_browser("ada", services.subscription("ada"))
    settings.PUSH_VAPID_KEY = None
    push("ada", Notification("Hello"))
    with pytest.raises(Refused, match="PUSH_VAPID_KEY"):
        postroom.drain()
    settings.PUSH_VAPID_KEY, settings.SECRET_KEY = key, "another"
    postroom.drain()
    assert len(services.received) == 1


@pytest.mark.slow
def test_wrong_settings_are_reported(ada: str, services: PushServices, postroom: Any, settings: Any) -> None:
    """The notification waits for the settings, and becomes a dead letter after some hours."""
    settings.PUSH_APNS_KEY_ID = "other"
    settings.PUSH_FCM_ACCOUNT = None
    push(ada, Notification("Hello"))
    drained = postroom.drain(raises=False)
    assert (drained.done, drained.buried) == (1, 4)
    assert [delivery.address for delivery in services.received] == [BROWSER]
    push(ada, Notification("Hello"))
    with pytest.raises(Exception, match=r"InvalidProviderToken|PUSH_FCM_ACCOUNT is not set"):
        postroom.drain()


@pytest.mark.medium
def test_logs_hold_no_secrets(ada: str, services: PushServices, postroom: Any, caplog: Any) -> None:
    caplog.set_level(logging.DEBUG)
    services.fault = lambda request: Reply(400, {"reason": "PayloadEmpty"}) if request.host == APNS else None
    push(ada, Notification("Hello"))
    postroom.drain(raises=False)
    for secret in (IPHONE, ANDROID, "/wpush/v2/", "access-", "bearer"):
        assert secret not in caplog.text


def test_encryption_matches_the_example_of_rfc_8291(monkeypatch: pytest.MonkeyPatch) -> None:
    """The example in section 5 and appendix A of RFC 8291."""
    secret = int.from_bytes(decode("yfWPiYE-n46HLnH0KqZOF1fJJU3MYrct3AELtAQ-oRw"))
    sender = ec.derive_private_key(secret, ec.SECP256R1())
    receiver = decode("BCVxsr7N_eNgVRqvHtD0zTZsEc6-VV-JvLexhqUzORcxaOzi6-AYWXvTBHm4bjyPjs7Vd8pZGH6SRpkNtoIAiw4")
    auth, salt = decode("BTBZMqHH6r4Tts7J_aSIgg"), decode("DGv6ra1nlYgDCS1FRnbzlw")
    with monkeypatch.context() as patch:  # both are random
        patch.setattr(os, "urandom", lambda size: salt[:size])
        patch.setattr(ec, "generate_private_key", lambda curve: sender)
        body = encrypt(b"When I grow up, I want to be a watermelon", receiver, auth)
    assert encode(body) == (
        "DGv6ra1nlYgDCS1FRnbzlwAAEABBBP4z9KsN6nGRTbVYI_c7VJSPQTBtkgcy27ml"
        "mlMoZIIgDll6e3vCYLocInmYWAmS6TlzAC8wEqKK6PBru3jl7A_yl95bQpu6cVPT"
        "pK4Mqgkf1CXztLVBSt2Ks3oZwbuwXPXLWyouBWLVWGNWQexSgSxsj_Qulcy4a-fN"
    )


def test_a_browser_registers_and_unregisters_through_the_view(services: PushServices, postroom: Any) -> None:
    user = User.objects.create(username="ada")
    browser = Client(enforce_csrf_checks=True)
    assert browser.get("/push/").status_code == 403
    browser.force_login(user)
    registration = browser.get("/push/").json()
    assert (registration["user"], registration["renew"], len(decode(registration["key"]))) == (str(user.pk), True, 65)
    subscription = services.subscription("ada")
    options: dict[str, Any] = {"content_type": "application/json"}
    assert browser.post("/push/", subscription, **options).status_code == 403, "a request of another site"
    options["headers"] = {"X-CSRFToken": registration["token"]}
    assert browser.post("/push/", subscription, **options).status_code == 204
    registration = browser.get("/push/").json()
    assert (registration["renew"], registration["registered"]) == (False, True)
    push(user, Notification("Hello"))
    postroom.drain()
    assert [delivery.title for delivery in services.received] == ["Hello"]
    wrong = [
        json.dumps(value) for value in (None, {}, {"endpoint": "https://localhost/", "keys": {}}, {"endpoint": 1})
    ]
    for body in [*wrong, "[" * 100_000]:
        assert browser.post("/push/", body, **options).status_code == 400
    assert browser.delete("/push/", json.dumps(subscription), **options).status_code == 204
    assert not Device.objects.exists()


def test_signing_out_ends_notifications_in_this_browser(services: PushServices) -> None:
    user = User.objects.create(username="ada")
    register_browser(user, services.subscription("another browser"))
    browser = Client()
    browser.force_login(user)
    browser.post("/push/", services.subscription("ada"), content_type="application/json")
    assert Device.objects.count() == 2
    browser.logout()
    assert Device.objects.get().address != BROWSER


def test_a_browser_that_stays_signed_in_registers_again_after_a_new_password(services: PushServices) -> None:
    user = User.objects.create(username="ada")
    browser = Client()
    browser.force_login(user)
    browser.post("/push/", services.subscription("ada"), content_type="application/json")
    user.set_password("new")
    user.save()
    session = browser.session
    session[HASH_SESSION_KEY] = user.get_session_auth_hash()  # as Django's view does where the password was changed
    session.save()
    assert browser.get("/push/").json()["renew"] is True


@pytest.fixture(params=["db", "cached_db", "cache", "cache shared", "file", "signed_cookies"])
def subscribed(request, services, settings, tmp_path):
    """Returns a user and the browser in which they have subscribed, for each session engine."""
    engine, _, shared = request.param.partition(" ")
    settings.SESSION_ENGINE = f"django.contrib.sessions.backends.{engine}"
    settings.SESSION_FILE_PATH = str(tmp_path.parent)  # Django remembers the first one
    settings.SESSION_COOKIE_AGE = 3600
    if shared:
        settings.CACHES = {"default": {"BACKEND": "django.core.cache.backends.db.DatabaseCache", "LOCATION": "cache"}}
        call_command("createcachetable")
        request.getfixturevalue("monkeypatch").setattr("django.core.cache.backends.db.tz_now", lambda: timezone.now())
    user, browser = User.objects.create(username="ada"), Client()
    browser.force_login(user)
    browser.post("/push/", services.subscription("ada"), content_type="application/json")
    assert browser.get("/push/").json()["renew"] is False
    return user, browser


def _is_notified(user, services, postroom):
    services.received.clear()
    push(user, Notification("Hello"))
    postroom.drain()
    return bool(services.received)


@pytest.mark.medium
@pytest.mark.parametrize("ending", ["sign-out", "expiry", "new password", "deactivation", "another user"])
def test_a_subscription_ends_with_its_login(ending, subscribed, services, postroom, advance):
    user, browser = subscribed

    def sign_in(who):
        factory = RequestFactory()
        factory.cookies = browser.cookies
        request = factory.post("/")
        request.session = browser.session
        login(request, who)

    sign_in(user)
    assert _is_notified(user, services, postroom)
    if ending == "sign-out":
        browser.logout()
    elif ending == "expiry":
        advance(3602)
    elif ending == "new password":
        User.objects.update(password="new")
    elif ending == "deactivation":
        User.objects.update(is_active=False)
    else:
        sign_in(User.objects.create(username="bob"))
    assert not _is_notified(user, services, postroom)


@pytest.mark.parametrize("subscribed", ["file"], indirect=True)
def test_the_worker_needs_no_session_directory(subscribed, services, postroom, settings, monkeypatch, tmp_path):
    settings.SESSION_FILE_PATH = str(tmp_path / "only-on-the-web-server")
    monkeypatch.delattr("django.contrib.sessions.backends.file.SessionStore._storage_path")  # as in a new process
    assert _is_notified(subscribed[0], services, postroom)


@pytest.mark.medium
def test_a_subscription_survives_new_keys(subscribed, services, postroom, settings):
    user, browser = subscribed
    key = browser.get("/push/").json()["key"]
    services.fault = lambda request: None if request.headers["authorization"].endswith(key) else Reply(403)
    settings.SECRET_KEY, settings.SECRET_KEY_FALLBACKS = "another", [settings.SECRET_KEY]
    assert _is_notified(user, services, postroom)
    settings.PUSH_VAPID_KEY = encode(b"v" * 32)
    assert _is_notified(user, services, postroom)
    registration = browser.get("/push/").json()
    assert registration["renew"] is True
    key = registration["key"]
    browser.post("/push/", services.subscription("ada"), content_type="application/json")
    settings.SECRET_KEY_FALLBACKS = []
    assert _is_notified(user, services, postroom)


def test_a_browser_of_an_earlier_release_is_notified_and_registers_again(subscribed, services, postroom):
    user, browser = subscribed
    Login.objects.all().delete()
    assert _is_notified(user, services, postroom)
    assert browser.get("/push/").json()["renew"] is True


def test_the_scripts_are_served_and_cached() -> None:
    for name in ("push.js", "worker.js"):
        response = Client().get(f"/push/{name}")
        assert response.headers["Content-Type"] == "text/javascript"
        again = Client().get(f"/push/{name}", headers={"If-None-Match": response.headers["ETag"]})
        assert again.status_code == 304


@pytest.mark.slow
def test_web_processes_stay_small() -> None:
    """They send no requests, so they need neither HTTP/2 nor cryptography."""
    program = """
import django, sys
django.setup()
from django.urls import resolve
import postroom.processors.push.notifications, postroom.processors.push.workers
resolve("/push/")
print([name for name in ("cryptography", "h2", "httpcore2") if name in sys.modules])
"""
    project = Path(__file__).parents[1]
    command = [sys.executable, "-c", program]
    environment = {"DJANGO_SETTINGS_MODULE": "site_.settings", "PYTHONPATH": str(project)}
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert result.stdout == "[]\n", result.stderr
