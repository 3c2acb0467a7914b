"""Errors that Sentry's own library reports, to a real server and straight to the queue."""

import base64
import gzip
import http.client
import json
import logging
import os
import re
import socket
import subprocess
import sys
import time
import tracemalloc
import zlib
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import brotli
import pytest
import sentry_sdk
from django.contrib.auth.models import User
from django.core import mail
from django.core.mail.backends import locmem
from django.core.management import CommandError, call_command
from django.db import connection
from django.test import Client, RequestFactory
from ecma426.codec import encode
from ecma426.model import Mapping
from sentry_sdk.integrations.logging import LoggingIntegration

from postroom import Bury, Queue, Retry, assign_queue, queue_json_publish
from postroom.errors import NotPublished
from postroom.processors import publisher
from postroom.processors.errors import collect, notifications, rate_limit
from postroom.processors.errors.collect import publish_errors
from postroom.processors.errors.envelope import MAX_BYTES, MAX_SKIPPED_BYTES
from postroom.processors.errors.keep import expired, forget
from postroom.processors.errors.kinds import kind_of
from postroom.processors.errors.models import ErrorKind, ErrorMail, ErrorSample
from postroom.processors.errors.queues import ErrorOccurrences, Frame, RaisedException, Report, errors
from postroom.processors.errors.report import MAX_CHARACTERS, report_of
from postroom.processors.errors.secrets import without_literals, without_secrets
from postroom.processors.errors.signals import errors_reported
from postroom.processors.errors.source_maps import MAX_SCRIPTS, Script, with_sources
from postroom.processors.errors.transport import QueueTransport
from postroom.testing import faults
from testbed.waiting import TIMEOUT
from tests.cleaning import delete_expired_rows

KEY = "the-key"
URL = "/errors/api/1/envelope/"
orders = Queue("shipments", int)
Keep = Callable[[], list[ErrorKind]]


@assign_queue(orders)
def pack(order: int) -> None:
    raise LookupError(f"there is no order {order}")


@pytest.fixture(autouse=True)
def _site(postroom: Any, settings: Any, db: None) -> Iterator[None]:
    settings.ERRORS_URL = "https://example.com/errors/"
    settings.ERRORS_MAIL_TO = ["admin@example.com"]
    settings.EMAIL_BACKEND = "django.core.mail.backends.locmem.EmailBackend"
    yield
    collect._site.reset()
    collect._public.reset()
    rate_limit._buckets.clear()


@pytest.fixture
def sdk() -> Iterator[Callable[..., None]]:
    """Starts the library as applications do."""

    def start(**options: Any) -> None:
        integrations = [LoggingIntegration(event_level=logging.ERROR)]
        # The others would import every framework that is installed here.
        sentry_sdk.init(integrations=integrations, auto_enabling_integrations=False, **options)

    yield start
    sentry_sdk.get_client().close()
    sentry_sdk.get_global_scope().set_client(None)


@pytest.fixture
def keep(postroom: Any) -> Keep:
    """Has the workers store what was collected. Mails that are planned for later are sent at once."""

    def drain() -> list[ErrorKind]:
        publish_errors()
        postroom.drain()
        return list(ErrorKind.objects.order_by("first_seen"))

    return drain


@pytest.fixture
def staff(client: Client) -> Client:
    client.force_login(User.objects.create_superuser("grace"))
    return client


def fail(form: dict[str, str]) -> None:
    password = form["password"]
    raise ValueError(f"{password} is not right")


def report_failure(**form: str) -> None:
    try:
        fail(form)
    except ValueError as error:
        sentry_sdk.capture_exception(error)


def event(line: str = "price = 1 / 0", **more: Any) -> dict[str, Any]:
    frame = {"filename": "shop/prices.py", "function": "price", "lineno": 7, "context_line": line, "in_app": True}
    exception = {"type": "ZeroDivisionError", "value": "division by zero", "stacktrace": {"frames": [frame]}}
    return {"event_id": "e" * 32, "platform": "python", "exception": {"values": [exception]}, **more}


def envelope(*items: tuple[str, dict[str, Any]], **header: str) -> bytes:
    lines = [json.dumps(header)]
    for kind, item in items:
        lines += [json.dumps({"type": kind}), json.dumps(item)]
    return "\n".join(lines).encode()


def post(client: Client, data: bytes, key: str = KEY, **headers: str) -> Any:
    return client.post(f"{URL}?sentry_key={key}", data, "text/plain", headers=headers)


@pytest.mark.parametrize("direct", [False, True])
def test_the_library_reports_an_exception_without_its_secrets(
    direct: bool, sdk: Callable[..., None], keep: Keep, live_server: Any, staff: Client
) -> None:
    address = live_server.url.replace("://", f"://{KEY}@")
    sdk(release="1.2", **({"transport": QueueTransport()} if direct else {"dsn": f"{address}/errors/1"}))
    for _ in range(3):
        report_failure(user="ada", password="correct horse")
    sentry_sdk.flush()
    (error,) = keep()
    assert (error.title, error.message, error.count) == ("ValueError", "[removed] is not right", 3)
    assert error.releases["1.2"][0] == 3
    page = staff.get(error.get_absolute_url()).content.decode()
    assert "raise ValueError(f&quot;{password} is not right&quot;)" in page
    assert "correct horse" not in page + ErrorSample.objects.get().report
    assert "ada" in page


@pytest.mark.medium
def test_a_log_line_is_reported(sdk: Callable[..., None], keep: Keep) -> None:
    sdk(transport=QueueTransport())
    for number in range(2):
        logging.getLogger("shop").error("order %d is lost", number)
    (error,) = keep()
    assert (error.title, error.count) == ("order 0 is lost", 2)


def test_errors_of_a_wrapper_are_told_apart_by_their_causes(sdk: Callable[..., None], keep: Keep) -> None:
    sdk(transport=QueueTransport())
    for cause in (KeyError("price"), ConnectionRefusedError("no database")):
        try:
            try:
                raise cause
            except Exception as error:
                raise RuntimeError("cannot save") from error
        except RuntimeError as error:
            sentry_sdk.capture_exception(error)
    shown = {str(error) for error in keep()}
    wrapper = "RuntimeError: cannot save"
    assert shown == {f"{wrapper} (KeyError: 'price')", f"{wrapper} (ConnectionRefusedError: no database)"}


@pytest.mark.parametrize(
    ("log", "shown"),
    [
        ({"message": "order %s of %s failed", "params": [17, "ada"]}, "order 17 of ada failed"),
        ({"message": "order %(id)05d: %(paid).1f%% paid", "params": {"id": 17, "paid": 5}}, "order 17: 5% paid"),
        ({"message": "order {Id} of {} failed", "params": [17, "ada"]}, "order 17 of ada failed"),
        ({"message": "order {1} of {0} failed", "params": ["ada", 17]}, "order 17 of ada failed"),
        ({"message": "order %s of %s", "params": [17]}, "order 17 of %s"),
        ({"message": "order %s", "params": [17], "formatted": "order no. 17"}, "order no. 17"),
        ({"message": "100% of %999999999s", "params": ["all"]}, "100% of all"),
        (
            {"message": "the password is %(password)s", "params": {"password": "correct horse"}},
            "the password is [removed]",
        ),
    ],
)
def test_the_parameters_of_a_log_line_are_shown(log: dict[str, Any], shown: str, keep: Keep) -> None:
    collect.collect({"level": "error", "platform": "python", "logentry": log})
    assert [error.title for error in keep()] == [shown]


@pytest.mark.medium
@pytest.mark.parametrize("level", ["info", "debug", "log", 20])
def test_messages_that_are_no_errors_are_shown_but_not_mailed(level: Any, keep: Keep, staff: Client) -> None:
    for _ in range(2):
        collect.collect({"level": level, "message": "the job begins"})
        (message,) = keep()
    notifications.announce("digest")
    keep()
    assert mail.outbox == []
    shown = "info" if level == 20 else level
    assert f"<p>{shown}</p>" in staff.get("/errors/").content.decode()
    assert f"<dd>{shown}</dd>" in staff.get(message.get_absolute_url()).content.decode()
    collect.collect({"level": "error", "message": "the job begins"})
    keep()
    assert subjects() == ["New error: the job begins"]


refunds = Queue("refunds", str)


@assign_queue(refunds)
def refund(reason: str) -> None:
    if reason == "the bank is closed":
        raise Retry(reason, after=1, max_attempts=1)
    raise Bury(reason) from KeyError("card")


def test_a_job_that_gives_up_has_its_latest_reason_as_the_title(
    sdk: Callable[..., None], postroom: Any, keep: Keep
) -> None:
    sdk(transport=QueueTransport())
    for reason in ("the bank is closed", "card 1 was refused", "card 2 was refused"):
        queue_json_publish(refunds, reason)
        postroom.drain(raises=False)
        shown = [(error.title, error.message) for error in keep()]
    assert shown == [("the bank is closed", ""), ("card 2 was refused", "KeyError: 'card'")]


def test_a_failing_worker_is_reported_but_not_the_worker_of_errors(
    sdk: Callable[..., None], postroom: Any, keep: Keep, monkeypatch: pytest.MonkeyPatch
) -> None:
    sdk(transport=QueueTransport())
    queue_json_publish(orders, 7)
    postroom.drain(raises=False)
    assert "there is no order 7" in {error.message for error in keep()}
    known = ErrorKind.objects.count()
    monkeypatch.setattr("postroom.processors.errors.workers._add_samples", lambda *_: 1 / 0)
    queue_json_publish(errors, ErrorOccurrences("kind", Report("id", 1.0, "", "text", []), 1, 1.0))
    postroom.drain(raises=False)
    monkeypatch.undo()
    assert len(keep()) == known


@pytest.mark.parametrize(
    ("pack", "encoding"),
    [(bytes, ""), (gzip.compress, "gzip"), (zlib.compress, "deflate"), (brotli.compress, "br")],
)
def test_envelopes_may_be_packed_but_not_large(
    client: Client, keep: Keep, pack: Callable[[bytes], bytes], encoding: str
) -> None:
    headers = {"Content-Encoding": encoding} if encoding else {}
    assert post(client, pack(envelope(("session", {}), ("event", event()))), **headers).status_code == 200
    assert post(client, pack(b'{}\n{"type":"event"}\n' + b" " * MAX_BYTES), **headers).status_code == 413
    assert len(keep()) == 1


@pytest.mark.parametrize(
    "data",
    [b"", b"\xff", b"[]", b"{}\nx", b'{}\n{"type":"event","length":9}\n{"a"', b"[" * 200_000, b"{}\n" + b"\x1f\x8b"],
)
def test_damaged_envelopes_are_refused(client: Client, data: bytes) -> None:
    response = post(client, data)
    assert response.status_code == 400
    assert response["X-Sentry-Error"]


@pytest.mark.medium
def test_a_web_server_reads_envelopes_in_chunks() -> None:
    """As Node sends them."""
    with socket.create_server(("127.0.0.1", 0)) as listening:
        gunicorn = ["gunicorn", "-b", f"fd://{listening.fileno()}", "django.core.wsgi:get_wsgi_application()"]
        environment = {**os.environ, "DJANGO_SETTINGS_MODULE": "site_.settings"}
        server = subprocess.Popen(
            [sys.executable, "-m", *gunicorn],
            env=environment,
            stderr=subprocess.DEVNULL,
            pass_fds=[listening.fileno()],
        )
        try:
            connection = http.client.HTTPConnection("127.0.0.1", listening.getsockname()[1], timeout=TIMEOUT)
            data = envelope(("session", {}), event_id="e" * 32)
            connection.request(
                "POST", f"{URL}?sentry_key={KEY}", (data[at : at + 9] for at in range(0, len(data), 9))
            )
            assert json.load(connection.getresponse()) == {"id": "e" * 32}
        finally:
            server.terminate()
            server.wait(TIMEOUT)


SCREENSHOT = b'{"type":"attachment","length":20000000}\n' + b"\n\x00\xff{}" * 4_000_000 + b"\n"


@pytest.mark.medium
@pytest.mark.parametrize(
    ("pack", "encoding"),
    [(bytes, ""), (partial(gzip.compress, compresslevel=1), "gzip"), (partial(brotli.compress, quality=1), "br")],
)
def test_an_event_arrives_with_its_screenshot(
    client: Client, keep: Keep, pack: Callable[[bytes], bytes], encoding: str
) -> None:
    first, second = (
        envelope(("event", event())) + b"\n" + SCREENSHOT,
        b"{}\n" + SCREENSHOT + envelope(("event", event())).partition(b"\n")[2],
    )
    for data in (pack(first), pack(second)):
        assert post(client, data, **({"Content-Encoding": encoding} if encoding else {})).status_code == 200
    assert [error.count for error in keep()] == [2]


@pytest.mark.slow
def test_attachments_need_little_memory_and_have_a_limit(client: Client, keep: Keep) -> None:
    event_item = envelope(("event", event())).partition(b"\n")[2]
    about = b'{"type":"attachment","length":1000000000000}\n'
    for sent, status in ((b"", 413), (event_item + b"\n", 200)):
        packed = zlib.compressobj(wbits=31)
        data = packed.compress(b"{}\n" + sent + about)
        data += b"".join(packed.compress(b"x" * (1 << 20)) for _ in range((MAX_SKIPPED_BYTES >> 20) + 1))
        data += packed.flush()
        tracemalloc.start()
        try:
            assert post(client, data, **{"Content-Encoding": "gzip"}).status_code == status
            assert tracemalloc.get_traced_memory()[1] < 5_000_000
        finally:
            tracemalloc.stop()
    assert [error.count for error in keep()] == [1]


@pytest.mark.parametrize(
    ("pack", "encoding"),
    [
        (bytes, ""),
        (gzip.compress, "gzip"),
        (zlib.compress, "deflate"),
        (lambda data: base64.b64encode(zlib.compress(data)), ""),
    ],
)
@pytest.mark.parametrize("way", ["X-Sentry-Auth", "Authorization", "address"])
def test_old_libraries_send_events_without_envelopes(
    client: Client, keep: Keep, pack: Callable[[bytes], bytes], encoding: str, way: str
) -> None:
    headers = {"Content-Encoding": encoding} if encoding else {}
    auth = f"Sentry sentry_key={KEY}, sentry_version=7, sentry_client=raven-java/8, sentry_secret=x"
    page = f"/errors/api/1/store/{f'?sentry_version=7&sentry_key={KEY}' if way == 'address' else ''}"
    content = event()
    content["sentry.interfaces.Exception"] = content.pop("exception")
    headers |= {} if way == "address" else {way: auth}
    response = client.post(page, pack(json.dumps(content).encode()), "application/octet-stream", headers=headers)
    assert (response.status_code, response.json()) == (200, {"id": "e" * 32})
    assert [error.title for error in keep()] == ["ZeroDivisionError"]


def test_events_without_envelopes_are_checked_too(client: Client) -> None:
    page = f"/errors/api/1/store/?sentry_key={KEY}"
    sent = [b"", b"[]", b"no event", b"{" * 9, base64.b64encode(zlib.compress(b"[]")), b" " * (MAX_BYTES + 1)]
    responses = [client.post(page, data, "application/json").status_code for data in sent]
    assert responses == [400, 400, 400, 400, 400, 413]
    assert client.post(page, base64.b64encode(zlib.compress(b" " * 10**7)), "text/plain").status_code == 413
    assert client.post("/errors/api/1/store/", b"{}", "application/json").status_code == 403


@pytest.mark.medium
def test_an_address_may_send_a_limited_number_of_errors(
    client: Client, keep: Keep, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = SimpleNamespace(monotonic=lambda: 1.0)  # the limit grows with time
    monkeypatch.setattr(rate_limit, "time", clock)

    def send(address: str, forwarded: str = "") -> Any:
        headers = {"X-Forwarded-For": forwarded} if forwarded else {}
        data = envelope(("event", event()))
        return client.post(f"{URL}?sentry_key={KEY}", data, "text/plain", headers=headers, REMOTE_ADDR=address)

    while (response := send("8.8.8.8", "9.9.9.9")).status_code == 200:
        pass
    assert response.status_code == 429
    assert (response["Retry-After"], response["X-Sentry-Rate-Limits"]) == ("30", "30:error:organization")
    assert [send("8.8.8.8", other).status_code for other in ("1.2.3.4", "")] == [429, 429], "it invents the header"
    assert send("127.0.0.1", "invented, 8.8.8.8").status_code == 429, "behind a proxy"
    assert [send(other).status_code for other in ("8.8.4.4", "127.0.0.1", "", "2a00:1:2:3::1")] == [200] * 4
    network = rate_limit._client_address(RequestFactory().get("/", REMOTE_ADDR="2a00:1:2:3::2"))
    rate_limit._buckets[network] = 0, clock.monotonic()
    assert send("2a00:1:2:3::1").status_code == 429, "its network"
    sent, lost = sorted(keep(), key=lambda error: error.title, reverse=True)
    assert rate_limit.MAX_PER_MINUTE + 4 <= sent.count < 2 * rate_limit.MAX_PER_MINUTE
    assert (lost.title, lost.count) == ("Errors were not reported: one address has sent too many", 5)


@pytest.mark.medium
def test_strangers_cannot_store_many_reports(keep: Keep, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("postroom.processors.errors.workers.MAX_TOTAL_PUBLIC_SAMPLES", 4)
    collect.collect(event("the site's own"))
    for number, text in enumerate(["\N{PILE OF POO}", '"', "\\", "\n", "\x01", "x"]):
        frames = {"frames": [{"function": f"{text * each}"} for each in range(99)]}
        exceptions = [{"type": f"E{'x' * number}", "value": text * 500, "stacktrace": frames}] * 9
        collect.collect_public({"exception": exceptions, "extra": {str(each): text * 500 for each in range(99)}})
        keep()
    samples = ErrorSample.objects.filter(kind__public=True)
    assert samples.count() == 4
    assert max(len(sample.report.encode()) for sample in samples) < 25_000
    assert ErrorSample.objects.filter(kind__public=False).count() == 1


def test_an_envelope_has_few_items(client: Client) -> None:
    assert post(client, b"{}\n" + b"{}\n1\n" * 100).status_code == 200
    assert post(client, b"{}\n" + b"{}\n1\n" * 101).status_code == 413
    assert post(client, envelope(("event", event()), ("event", event()))).status_code == 400


def test_without_the_key_nothing_is_read(client: Client) -> None:
    assert post(client, b"no envelope", key="another").status_code == 403
    data = envelope(dsn="https://another@example.com/errors/1") + b"\nno item"
    assert client.post(URL, data, "text/plain").status_code == 403
    begun = time.thread_time()
    data = json.dumps({"dsn": "https://" + "\u0301\u0323" * 100_000}, ensure_ascii=False).encode()
    assert client.post(URL, data, "text/plain").status_code == 403
    assert time.thread_time() - begun < 5, "urlsplit needs quadratic time for these accents"


def test_unknown_encodings_and_keys_are_refused(client: Client, settings: Any) -> None:
    assert post(client, b"{}", **{"Content-Encoding": "zstd"}).status_code == 415
    assert post(client, b"{}", key="another").status_code == 403
    settings.ERRORS_KEY = ""
    assert post(client, b"{}", key="").status_code == 403


def test_the_key_may_be_in_the_header_or_the_envelope(client: Client, keep: Keep) -> None:
    data = envelope(("event", event()), dsn=f"https://{KEY}@example.com/errors/1")
    assert client.post(URL, data, "text/plain").status_code == 200
    headers = {"X-Sentry-Auth": f"Sentry sentry_version=7, sentry_key={KEY}, sentry_client=x"}
    assert client.post(URL, envelope(("event", event())), "text/plain", headers=headers).status_code == 200
    assert keep()[0].count == 2


def test_browsers_of_other_sites_may_report(client: Client) -> None:
    asked = client.options(URL, headers={"Origin": "https://shop.example"})
    assert (asked.status_code, asked["Access-Control-Allow-Origin"]) == (200, "*")
    assert "X-Sentry-Rate-Limits" in post(client, b"{}")["Access-Control-Expose-Headers"]


def test_no_value_can_break_a_report(keep: Keep) -> None:
    strange: list[Any] = [
        None,
        5,
        "text",
        [],
        {},
        [None],
        [[1]],
        {"values": 3},
        {"values": [None, {"stacktrace": 1}]},
    ]
    names = ["exception", "message", "logentry", "request", "user", "tags", "extra", "breadcrumbs", "fingerprint"]
    names += ["level", "platform", "debug_meta"]
    for value in strange:
        for name in names:
            assert collect.collect_public({name: value, "release": value})
        assert collect.collect_public({"logentry": {"message": "%s {} {x}", "params": value}})
        frames = {"frames": [{"vars": value, "lineno": value, "pre_context": value, "context_line": value}]}
        assert collect.collect_public({"exception": [{"type": value, "value": value, "stacktrace": frames}]})
    assert collect.collect_public({"message": "\0 \ud800", "level": "\0 \ud800"})
    frame = {"filename": "a.js", "lineno": True}
    images = [{"code_file": "a.js", "debug_id": "\ud800"}]
    assert collect.collect_public(
        {"exception": [{"stacktrace": {"frames": [frame]}}], "debug_meta": {"images": images}, "release": "last"}
    )
    assert "last" in {release for error in keep() for release in error.releases}


@pytest.mark.parametrize("part", ["-", "a", "a1-", "=", "a=", "password='", "://", "://a:", "eyJ", "/1", '\\"', "["])
def test_no_text_takes_long(part: str) -> None:
    """An expression that takes quadratic time would need hours for these."""
    text = part * (1_000_000 // len(part))
    frame = {"filename": text, "function": text, "context_line": text, "vars": {text: text, "x": text}}
    exception = {"type": text, "value": text, "stacktrace": {"frames": [frame, {"filename": text}]}}
    request = {"url": text, "query_string": text, "data": {"password": text}}
    event = {"message": text, "exception": [exception], "request": request, "tags": {text: text}}
    begun = time.thread_time()
    kind_of(event)
    kind_of({"message": text})
    report_of(event)
    assert time.thread_time() - begun < 5


def test_long_names_do_not_stay_in_memory() -> None:
    tracemalloc.start()
    try:
        for number in range(20):
            report_of({"extra": {f"{number}{'a' * 1_000_000}": "x"}})
        assert tracemalloc.get_traced_memory()[0] < 1_000_000
    finally:
        tracemalloc.stop()


def test_a_report_has_a_limit() -> None:
    frames = [
        {"function": f"f{number}", "vars": {f"v{each}": "x" * 500 for each in range(20)}} for number in range(99)
    ]
    large = report_of(
        {"exception": [{"type": "E", "stacktrace": {"frames": frames}}] * 9, "extra": {"x": "y" * 10**6}}
    )
    texts = [value for each in large.exceptions for frame in each.frames for value in frame.variables.values()]
    assert MAX_CHARACTERS / 2 < sum(map(len, texts)) < MAX_CHARACTERS


@pytest.mark.parametrize(
    ("text", "cleaned"),
    [
        ("login(password='a b', user='ada')", "login(password=[removed], user='ada')"),
        ('{"api_key": "abc", "id": 5}', '{"api_key": [removed], "id": 5}'),
        ("Authorization: Bearer abcdefghij", "Authorization: [removed]"),
        ("Cookie: a=b; sessionid=c", "Cookie: [removed]"),
        ("{'X-Api-Key': 'abc', 'id': 5}", "{'X-Api-Key': [removed], 'id': 5}"),
        ("smtp_pass=abc, pw: abc, userPass=abc", "smtp_pass=[removed], pw: [removed], userPass=[removed]"),
        ("compass=north, pinned=1", "compass=north, pinned=1"),
        (r"""{'password': 'a"b\'c', 'id': 5}""", "{'password': [removed], 'id': 5}"),
        (json.dumps({"body": json.dumps({"pin": 'a"b', "id": 5})}), r'{"body": "{\"pin\": [removed], \"id\": 5}"}'),
        ("[(b'cookie', b'a=b c'), (b'host', b'x')]", "[(b'cookie', [removed]), (b'host', b'x')]"),
        ("{'passwords': ['a', 'b']}", "{'passwords': [removed]]}"),
        ("http://localhost:8000/ada@example.com", "http://localhost:8000/ada@example.com"),
        ("postgres://ada:secret/1@db/shop", "postgres://ada:[removed]@db/shop"),
        ("?next=/&token=abc&page=2", "?next=/&token=[removed]&page=2"),
        ("a password is missing", "a password is missing"),
        ("author=Ada", "author=Ada"),
    ],
)
def test_secrets_are_removed_from_texts(text: str, cleaned: str) -> None:
    assert without_secrets(text) == cleaned


@pytest.mark.parametrize(
    ("code", "cleaned"),
    [
        ('API_SECRET = b"abc"', "API_SECRET = [removed]"),
        ('password: str = "abc"', "password: [removed]"),
        ('password = form["password"]', 'password = form["password"]'),
        ('fields = ("password", "email")', 'fields = ("password", "email")'),
    ],
)
def test_literals_are_removed_from_source_code(code: str, cleaned: str) -> None:
    assert without_literals(code) == cleaned


@pytest.mark.parametrize("password", ["my-token-Hunter2", "ab\"cd'ef", "a\\b-Hunter2", "x" * 300])
@pytest.mark.parametrize("reported", [str, repr])
def test_a_message_does_not_repeat_a_secret(password: str, reported: Callable[[str], str]) -> None:
    message = f"{password} or {password!r} or {json.dumps(password)} is wrong"
    frames = {"frames": [{"vars": {"password": reported(password), "token_type": "bearer"}}]}
    for before in ("", "." * 1990):  # the message is cut after 2000 characters
        report = report_of({"exception": [{"type": "E", "value": before + message, "stacktrace": frames}]})
        shown = report.exceptions[0].message.strip(".…").replace("[removed]", "-")
        assert re.fullmatch("""- or '?-'? or "?-"? is wrong|-""", shown)


@pytest.mark.parametrize(
    ("event", "place"),
    [
        ({"platform": "python", "transaction": "/a/", "transaction_info": {"source": "route"}}, "/a/"),
        ({"platform": "python", "transaction": "SELECT 1", "transaction_info": {}}, ""),
        ({"platform": "javascript", "transaction": "/a/"}, "/a/"),
    ],
)
def test_a_query_is_no_place(event: dict[str, Any], place: str) -> None:
    assert report_of(event).place == place


def test_equivalent_errors_have_the_same_kind() -> None:
    usual = kind_of(event())
    moved = event(message="other", release="2")
    moved["exception"]["values"][0]["stacktrace"]["frames"][0]["lineno"] = 99
    assert kind_of(moved) == usual
    assert kind_of(event("price = cost / 0")) != usual
    assert kind_of(event("price = cost / 0", fingerprint=["prices"])) == kind_of(event(fingerprint=["prices"]))
    assert kind_of(event(fingerprint=["{{ default }}"])) == usual
    assert kind_of({"message": "order 5 of ab12-cd34 is late"}) == kind_of({"message": "order 66 of ff00 is late"})


def test_code_is_the_applications_if_the_library_does_not_say() -> None:
    buying, selling = event(), event()
    for each, function in ((buying, "buy"), (selling, "sell")):
        frame = {"filename": "shop/orders.py", "function": function, "context_line": f"{function}(order)"}
        each["exception"]["values"][0]["stacktrace"]["frames"].append(frame)
    assert kind_of(buying) != kind_of(selling)


SOURCE = "export function price(order) {\n  return order.product.price; // a comment\n}\nprice({});\n"
BUILT = '"use strict";function a(b){return b.c.d}a({});'


def test_errors_of_browsers_show_the_code_that_was_written(keep: Keep, staff: Client, tmp_path: Path) -> None:
    script, source_map = tmp_path / "app.js", tmp_path / "app.js.map"
    script.write_text(BUILT)
    source_map.write_text('{"version": 3, "sources": ["a.ts"], "mappings": "AADA"}')
    with pytest.raises(CommandError, match="is not a source map"):
        call_command("store_source_maps", str(tmp_path))
    places = [
        Mapping(0, BUILT.index("b.c"), "../src/prices.js", 1, 9),
        Mapping(0, BUILT.index("a({"), "../src/prices.js", 3, 0, "price"),
    ]
    source_map.write_text(json.dumps({**encode(places), "sourcesContent": [SOURCE]}))
    call_command("store_source_maps", str(tmp_path))
    stored = script.read_text()
    call_command("store_source_maps", str(tmp_path))
    assert script.read_text() == stored, "it has its id"
    first, second, last = stored.splitlines()
    assert (first[:13], second) == (BUILT[:13], BUILT), "it is still strict, and its lines have moved by one"
    frames = [
        {"filename": "https://example.com/app.js", "function": name, "lineno": 2, "colno": column + 1, "in_app": True}
        for name, column in (("?", BUILT.index("a({")), ("a", BUILT.index("b.c")))
    ]
    images = [{"type": "sourcemap", "code_file": frames[0]["filename"], "debug_id": last.partition("=")[2]}]
    error = {"type": "TypeError", "value": "it is undefined", "stacktrace": {"frames": frames}}
    with connection.execute_wrapper(outside_a_transaction):
        collect.collect_public({"exception": {"values": [error]}, "debug_meta": {"images": images}})
        (kind,) = keep()
    assert kind.place == "src/prices.js in price"
    assert "return order.product.price; // a comment" in staff.get(kind.get_absolute_url()).content.decode()


def outside_a_transaction(execute: Any, sql: str, params: Any, many: bool, context: Any) -> Any:
    """Source maps take long. On SQLite, nobody else can write during a worker's transaction."""
    if sql.startswith("SELECT") and "error_source_map" in sql:
        assert not connection.savepoint_ids
    return execute(sql, params, many, context)


@pytest.mark.medium
def test_each_script_is_loaded_only_once(tmp_path: Path, django_assert_max_num_queries: Any) -> None:
    frames = []
    for number in range(12):
        script = tmp_path / f"{number}.js"
        script.write_text(f"{BUILT}//{number}")
        place = Mapping(0, 0, f"{number}.ts", 0, 0)
        script.with_name(f"{number}.js.map").write_text(json.dumps(encode([place])))
        call_command("store_source_maps", str(tmp_path), verbosity=0)
        frames.append(Frame(str(script), "f", 2, 1, debug_id=script.read_text().rpartition("=")[2].strip()))
    report = Report("id", 1.0, "", "", [RaisedException("E", "", frames * 5)])
    with django_assert_max_num_queries(1 + MAX_SCRIPTS):
        occurrences = with_sources(ErrorOccurrences("kind", report, 1, 1.0))
    files = [frame.file for frame in occurrences.report.exceptions[0].frames]
    assert files == [str(tmp_path / "0.js"), str(tmp_path / "1.js"), *(f"{each}.ts" for each in range(2, 12))] * 5


def test_the_new_map_of_an_unchanged_script_replaces_the_old_one(tmp_path):
    script = tmp_path / "same.js"
    for file in ("before.ts", "renamed.ts"):
        script.write_text(BUILT)
        script.with_name("same.js.map").write_text(json.dumps(encode([Mapping(0, 0, file, 0, 0)])))
        call_command("store_source_maps", str(tmp_path), verbosity=0)
        frame = Frame(str(script), "f", 2, 1, debug_id=script.read_text().rpartition("=")[2].strip())
        report = Report("id", 1.0, "", "", [RaisedException("E", "", [frame])])
        assert with_sources(ErrorOccurrences("kind", report, 1, 1.0)).report.exceptions[0].frames[0].file == file


def test_source_code_has_a_limit(tmp_path: Path) -> None:
    script = tmp_path / "long.js"
    script.write_text(BUILT)
    source = "\n".join(["x" * 1000] * 20)
    content = {**encode([Mapping(0, 0, "long.ts", 9, 0)]), "sourcesContent": [source]}
    script.with_name("long.js.map").write_text(json.dumps(content))
    call_command("store_source_maps", str(tmp_path), verbosity=0)
    frame = Frame(str(script), "f", 2, 1, debug_id=script.read_text().rpartition("=")[2].strip())
    report = Report("id", 1.0, "", "", [RaisedException("E", "", [frame] * 60)] * 5)
    exceptions = with_sources(ErrorOccurrences("kind", report, 1, 1.0)).report.exceptions
    lines = [line for each in exceptions for its in each.frames for line in its.source]
    assert 10_000 < sum(map(len, lines)) <= 20_000
    assert exceptions[-1].frames[-1].source, "the function that failed matters most"


@pytest.mark.medium
def test_a_flood_makes_one_mail_and_its_count_is_exact(keep: Keep) -> None:
    for _ in range(20):
        for _ in range(50):
            collect.collect(event())
        keep()
    assert ErrorKind.objects.get().count == 1000
    assert subjects() == ["New error: ZeroDivisionError: division by zero", "1 known error again"]
    assert "50 times" in mail.outbox[0].body
    assert "https://example.com/errors/" in mail.outbox[0].body
    assert ErrorSample.objects.count() == 10


def subjects() -> list[str]:
    return [str(each.subject) for each in mail.outbox]


def test_escape_codes_do_not_reach_a_mail(keep: Keep) -> None:
    collect.collect({"level": "error", "message": "no user \x1b[2Jada"})
    keep()
    assert subjects() == ["New error: no user \\x1b[2Jada"]
    assert "\x1b" not in mail.outbox[0].body


def test_further_news_waits_for_the_next_mail(keep: Keep) -> None:
    for number in range(5):
        collect.collect(event(f"line {'x' * number}"))
        keep()
    assert len(mail.outbox) == 2, "one at once, and one after the pause"
    assert 590 < ErrorMail.objects.get(about="site").planned - time.time() <= 600
    notifications.announce("site")
    keep()
    assert subjects()[2:] == ["3 new errors"]
    notifications.announce("site")
    keep()
    assert len(mail.outbox) == 3


def test_known_errors_are_in_the_digest(keep: Keep) -> None:
    collect.collect(event())
    keep()
    notifications.announce("digest")
    keep()
    assert len(mail.outbox) == 1
    collect.collect(event())
    keep()
    assert subjects()[1:] == ["1 known error again"]
    assert ErrorMail.objects.get(about="digest").planned - time.time() > 86000


def test_an_error_that_returns_after_it_was_resolved_is_news(keep: Keep, staff: Client) -> None:
    collect.collect(event())
    (error,) = keep()
    staff.post(error.get_absolute_url(), {"resolve": ""})
    assert error.title not in staff.get("/errors/").content.decode()
    assert error.title in staff.get("/errors/?resolved").content.decode()
    ErrorMail.objects.update(planned=0)
    collect.collect(event())
    keep()
    assert subjects()[-1] == "An error is back: ZeroDivisionError: division by zero"
    staff.post(error.get_absolute_url(), {"delete": ""})
    assert not ErrorKind.objects.exists()


def test_the_application_can_tell_people_too(keep: Keep, caplog: Any) -> None:
    calls = []

    def post_into_chat(errors: list[ErrorKind], digest: bool, **more: object) -> None:
        calls.append((str(errors[0]), digest))
        raise OSError("the chat is away")

    errors_reported.connect(post_into_chat)
    try:
        collect.collect(event())
        keep()
    finally:
        errors_reported.disconnect(post_into_chat)
    assert calls == [("ZeroDivisionError: division by zero", False)]
    assert len(mail.outbox) == 1


def test_the_chat_hears_of_an_error_once_while_its_mail_is_retried(postroom: Any, monkeypatch: Any) -> None:
    failures = [ConnectionRefusedError("the mail server is down")] * 3
    send_messages = locmem.EmailBackend.send_messages
    posts = []

    def send_at_last(backend: Any, messages: Any) -> int:
        if failures:
            raise failures.pop()
        return send_messages(backend, messages)

    def post_into_chat(errors: list[ErrorKind], **more: object) -> None:
        posts.extend(error.news for error in errors)

    monkeypatch.setattr(locmem.EmailBackend, "send_messages", send_at_last)
    errors_reported.connect(post_into_chat)
    try:
        collect.collect(event())
        publish_errors()
        postroom.drain(raises=False)
    finally:
        errors_reported.disconnect(post_into_chat)
    assert posts == ["new"]
    assert subjects() == ["New error: ZeroDivisionError: division by zero"]


def test_events_that_are_delivered_twice_are_counted_once(postroom: Any) -> None:
    for number in range(30):
        queue_json_publish(errors, ErrorOccurrences("kind", Report(str(number), 1.0, "", "text", []), 2, time.time()))
    with faults(twice=0.5, crash_after_effect=0.5, seed=1) as dealt:
        postroom.drain()
    assert dealt.twice > 0
    assert ErrorKind.objects.get().count == 60


@pytest.mark.medium
def test_errors_wait_while_the_broker_is_away(monkeypatch: pytest.MonkeyPatch, keep: Keep, client: Client) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise NotPublished("the broker is away")

    with monkeypatch.context() as patched:
        patched.setattr(publisher, "queue_json_publish", refuse)
        for number in range(collect.MAX_KINDS):
            assert collect.collect_public(event("x" * number))
        collect.collect(event("a new one of this site"))
        response = post(client, envelope(("event", event("one more"))))
        assert (response.status_code, response["X-Sentry-Rate-Limits"]) == (429, "30:error:organization")
        assert post(client, envelope(("event", event("x")))).status_code == 200, "known ones are still counted"
        with pytest.raises(NotPublished):
            publish_errors()
    kept_errors = keep()
    assert sum(error.count for error in kept_errors if error.public) == collect.MAX_KINDS + 2
    assert sum(error.count for error in kept_errors if not error.public) == 1
    lost = "Errors were not reported: too many different errors at the same time"
    assert [error.count for error in kept_errors if error.title == lost] == [1]


def test_what_a_library_has_not_sent_is_counted(client: Client, keep: Keep) -> None:
    discarded = [
        {"reason": "queue_overflow", "category": "error", "quantity": 12},
        {"reason": "anything", "category": "error", "quantity": 1},
        {"reason": "before_send", "category": "error", "quantity": 5},
        {"reason": "queue_overflow", "category": "transaction", "quantity": 3},
    ]
    post(client, envelope(("client_report", {"discarded_events": discarded})))
    assert {error.title: error.count for error in keep()} == {
        "Errors were not reported: there were too many at the same time": 12,
        "Errors were not reported: the library has dropped them": 1,
    }


@pytest.mark.medium
def test_new_errors_take_the_place_of_those_that_occurred_once(keep: Keep, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("postroom.processors.errors.workers.MAX_KINDS", 4)
    for number in (0, 0, 1, 2, 3, 4, 5):
        collect.collect({"exception": [{"type": f"Error{number}", "value": "x" * number}]})
        keep()
    assert [error.title for error in keep()] == ["Error0", "Error3", "Error4", "Error5"]


@pytest.mark.slow
def test_a_stranger_can_invent_errors_but_not_hide_those_of_the_site(
    client: Client, keep: Keep, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("postroom.processors.errors.workers.MAX_PUBLIC_KINDS", 150)
    for number in range(3):
        for line in ("known", *(f"{number}-{each}" for each in range(99))):
            assert post(client, envelope(("event", event(line)))).status_code == 200
        publish_errors()
    keep()
    collect.collect(event("known"))
    kept_errors = keep()
    assert len([error for error in kept_errors if error.public]) <= 150
    assert [error.count for error in kept_errors if not error.public] == [1]
    assert "New error: ZeroDivisionError: division by zero" in subjects()
    assert ErrorMail.objects.get(about="site").planned <= time.time(), "it did not wait for the others"


def test_few_reports_of_strangers_are_kept(keep: Keep) -> None:
    for _ in range(5):
        collect.collect_public(event())
        collect.collect(event())
        keep()
    assert {error.public: ErrorSample.objects.filter(kind=error).count() for error in keep()} == {True: 3, False: 5}


@pytest.mark.medium
def test_many_errors_can_be_deleted_at_once(keep: Keep, staff: Client) -> None:
    for number in range(60):
        collect.collect_public(event("x" * number))
    collect.collect(event())
    chosen = keep()
    staff.post("/errors/", {"kind": [error.kind for error in chosen[:3]], "delete": ""})
    assert ErrorKind.objects.count() == 58
    page = staff.get("/errors/?from=public").content.decode()
    until = re.search('name="until" value="(.+?)"', page)
    assert until
    ErrorKind.objects.filter(kind=chosen[5].kind).update(last_seen=time.time())
    staff.post("/errors/?from=public", {"until": until[1], "delete": ""})
    assert {error.kind for error in ErrorKind.objects.all()} == {chosen[5].kind, chosen[-1].kind}
    assert staff.post("/errors/", {"until": "x"}).status_code == 400


def test_any_text_can_be_mailed(keep: Keep) -> None:
    collect.collect({"exception": [{"type": "Bad\r\nResponse", "value": "HTTP/1.1 500\r\nServer: x"}]})
    keep()
    assert subjects() == ["New error: Bad Response: HTTP/1.1 500"]


def test_forget_deletes_a_users_error_samples(keep: Keep, staff: Client) -> None:
    ada = User.objects.create_user("ada", "ada@example.com")
    collect.collect(event("a", user={"id": ada.pk}))
    collect.collect(event("b", extra={"to": "ada@example.com"}))
    collect.collect(event("c", user={"id": "other"}))
    collect.collect({"exception": [{"type": "KeyError", "value": "ada@example.com"}]})
    collect.collect({"message": "the mail to Ada@example.com bounced", "request": {"url": "/?to=ada%40example.com"}})
    keep()
    forget(ada)
    assert [sample.user for sample in ErrorSample.objects.all()] == ["other"]
    shown = [(error.title, error.message, error.place) for error in ErrorKind.objects.all()]
    assert ("the mail to [removed] bounced", "", "/?to=[removed]") in shown
    assert "example.com" not in str(shown)
    for error in ErrorKind.objects.all():
        assert staff.get(error.get_absolute_url()).status_code == 200


def test_what_is_old_is_deleted(keep: Keep, settings: Any) -> None:
    collect.collect(event("old"))
    keep()
    ErrorKind.objects.update(last_seen=time.time() - 40 * 86400)
    collect.collect(event("new"))
    keep()
    settings.ERRORS_KEPT = 30
    delete_expired_rows(expired)
    assert ErrorKind.objects.count() == 1


def test_only_staff_sees_it_unless_a_function_decides(client: Client, settings: Any) -> None:
    settings.LOGIN_URL = "/sign-in/"
    assert client.get("/errors/").headers["Location"].startswith("/sign-in/?next=")
    client.force_login(User.objects.create_user("ada"))
    assert client.get("/errors/").status_code == 403
    settings.ERRORS_VISIBLE_TO = "builtins.bool"
    assert "No errors." in client.get("/errors/").content.decode()


def test_encoded_names_of_a_stored_source_map_have_not_changed() -> None:
    """``tests/formats.toml`` cannot list this class, because its module needs a Django project."""
    assert Script.__struct_encode_fields__ == ("starts", "places", "sources", "lines", "names")
