"""No secret that can be recognized reaches a stored report or a mail."""

import json
import logging
import random
import string
import time
from collections.abc import Callable, Iterator
from importlib import import_module
from types import SimpleNamespace
from typing import Any
from urllib.parse import quote

import httpx
import msgspec
import pytest
import sentry_sdk
from asgiref.sync import async_to_sync
from django.apps import apps
from django.core import mail
from django.db import connection
from django.http import HttpRequest, HttpResponse
from django.test import RequestFactory
from django.views.decorators.debug import sensitive_post_parameters, sensitive_variables
from sentry_sdk.integrations.logging import LoggingIntegration

from postroom import queue_json_publish
from postroom.processors.errors import collect
from postroom.processors.errors.kinds import kind_of
from postroom.processors.errors.models import ErrorKind, ErrorSample
from postroom.processors.errors.queues import ErrorOccurrences, Frame, RaisedException, Report, browser_errors, errors
from postroom.processors.errors.report import report_of
from postroom.processors.errors.sensitive import MARKS
from postroom.processors.errors.tokens import without_tokens
from postroom.processors.errors.transport import QueueTransport

SIGNATURE = "Qk3-9xYzT0pLm7Vb_2Rw"
LINK = f"https://example.com/join/MTc:1vVabc:{SIGNATURE}/"
CARD = "4111 1111 1111 1111"
Stored = Callable[[], str]


@pytest.fixture
def stored(postroom: Any, settings: Any, db: None) -> Iterator[Stored]:
    """Starts the SDK. The function runs the workers, and returns all that they have stored and mailed."""
    collect._site.reset()  # The collector outlives a test, and may still have the errors of an earlier one.
    collect._public.reset()
    settings.ERRORS_MAIL_TO = ["admin@example.com"]
    settings.EMAIL_BACKEND = "django.core.mail.backends.locmem.EmailBackend"
    sentry_sdk.init(
        transport=QueueTransport(),
        integrations=[LoggingIntegration(event_level=logging.ERROR)],
        auto_enabling_integrations=False,
    )

    def drain() -> str:
        collect.publish_errors()
        postroom.drain()
        mails = [(message.subject, message.body) for message in mail.outbox]
        return str([*ErrorKind.objects.values(), *ErrorSample.objects.values(), mails])

    yield drain
    sentry_sdk.get_client().close()
    sentry_sdk.get_global_scope().set_client(None)


def report_failure(function: Callable[[], object]) -> None:
    try:
        function()
    except (ValueError, httpx.HTTPError) as error:
        sentry_sdk.capture_exception(error)


@pytest.mark.parametrize(
    ("text", "cleaned"),
    [
        (f"cannot open {LINK}.", "cannot open https://example.com/join/[removed]/."),
        ("/reset/MQ/cx1abc-0a1b2c3d4e5f60718293a4b5c6d7e8f9/", "/reset/MQ/[removed]/"),
        (f"/calendar/{SIGNATURE}.ics", "/calendar/[removed]"),
        ("/callback?code=abc&page=2", "/callback?code=[removed]&page=2"),
        ('{"http.query": "key=abc"}', '{"http.query": "key=[removed]"}'),
        ("/v1?subscription-key=abc&monkey=1", "/v1?subscription-key=[removed]&monkey=1"),
        (f"/v1?ids=1,{SIGNATURE}", "/v1?ids=[removed]"),
        (f"/join/{SIGNATURE}%2...", "/join/[removed]%2..."),
        ("code=abc&page=2", "code=[removed]&page=2"),
        ("(url: /v1?q=x&amp;key=abc)", "(url: /v1?q=x&amp;key=[removed])"),
        (f"/weather?appid={SIGNATURE}%2F%3D", "/weather?appid=[removed]"),
        (f"/share#{SIGNATURE}", "/share#[removed]"),
        (f"https://{SIGNATURE}@example.com/", "https://[removed]@example.com/"),
        ("/login/?next=/callback%3Fcode%3Dabc", "/login/?next=/callback?code=[removed]"),
        (r"/v1?q=x\u0026key=abc", "/v1?q=x&key=[removed]"),
        ("?to=amqp%3A%2F%2Fada%3Ahunter2%40host", "?to=amqp://ada:[removed]@host"),
    ],
)
def test_tokens_are_removed_from_urls(text: str, cleaned: str) -> None:
    assert without_tokens(text) == cleaned
    assert without_tokens(cleaned) == cleaned


@pytest.mark.parametrize(
    "text",
    [
        "/orders/6f1c2a8e-1b7d-4d53-9a31-0a1b2c3d4e5f/?since=2024-01-05T05:03:05Z&q=how+to+bake+10+cakes",
        "/blog/10-ways-to-make-your-site-faster/?next=%2Forders%2F",
        "/srv/shop/migrations/0004_add_customer_address.py",
        "https://assets-8f3a1c2e5b.example.com/js/main.8f3a1c2e5b6d.chunk.js:1:200",
        'get(f"{base}/v1?key={key}")',
        "code=500, key=name, LIKE '%ab%'",
    ],
)
def test_harmless_texts_stay(text: str) -> None:
    assert without_tokens(text) == text


@pytest.mark.parametrize("alphabet", ["0123456789abcdef", string.ascii_letters + string.digits + "-_"])
def test_random_tokens_are_recognized(alphabet: str) -> None:
    chance = random.Random(1)
    paths = (f"/join/{''.join(chance.choices(alphabet, k=32))}/" for _ in range(2000))
    assert set(map(without_tokens, paths)) == {"/join/[removed]/"}


@pytest.mark.parametrize(
    "url",
    [
        LINK,
        quote(LINK, safe="/"),
        "/login/?next=" + quote("/login/?next=" + quote(LINK, safe=""), safe=""),
        LINK.replace("/", "\\/"),
        LINK.replace("/", "&#47;"),
    ],
)
@pytest.mark.parametrize("place", ["url", "message", "file", "source", "variable", "breadcrumb", "extra", "route"])
def test_a_token_is_removed_wherever_its_url_stands(place: str, url: str) -> None:
    texts = {place: url}
    frame = {
        "filename": texts.get("file"),
        "context_line": texts.get("source"),
        "vars": {"link": texts.get("variable"), "key": repr(f"MTc:1vVabc:{SIGNATURE}")},
    }
    event = {
        "exception": [{"type": "E", "value": texts.get("message"), "stacktrace": {"frames": [frame]}}],
        "request": {"url": texts.get("url")},
        "breadcrumbs": [{"data": {"url": texts.get("breadcrumb")}}],
        "extra": {"link": texts.get("extra")},
        "transaction": texts.get("route"),
    }
    assert SIGNATURE not in str(report_of(event))


def test_a_release_stays_although_a_path_contains_it() -> None:
    release = "0a1b2c3d4e5f60718293a4b5c6d7e8f9"
    assert report_of({"release": release, "message": f"no file /srv/{release}/x"}).release == release


@pytest.mark.parametrize(
    "part", ["/", "//a", "/a1", "%25", "%2F", "?a=", "&", "a", "\\", "aB", "Aaa", "/[removed]", "'a=", "?a=1,"]
)
def test_no_url_takes_long(part: str) -> None:
    """A pattern that takes quadratic time would need minutes for these."""
    began = time.thread_time()
    without_tokens("//x/" + part * (100_000 // len(part)))
    assert time.thread_time() - began < 3


def test_the_key_of_a_failed_request_is_neither_stored_nor_mailed(stored: Stored) -> None:
    request = httpx.Request("GET", "https://maps.example/v1", params={"q": "Ulm", "key": SIGNATURE[:9]})
    report_failure(httpx.Response(403, request=request).raise_for_status)
    assert SIGNATURE[:9] not in stored()
    assert "https://maps.example/v1?q=Ulm&key=[removed]" in mail.outbox[0].body


def test_a_secret_setting_is_removed(settings: Any) -> None:
    settings.MAPS_KEY = SIGNATURE
    settings.MAPS_API_URL = "https://maps.example/v1"
    report = report_of({"message": f"https://maps.example/v1 refuses {SIGNATURE}"})
    assert report.message == "https://maps.example/v1 refuses [removed]"


@pytest.mark.parametrize(
    ("name", "value", "secret"),
    [
        ("MAILERS", {"default": {"BACKEND": "shop.Mailer", "OPTIONS": {"password": "teapots"}}}, "teapots"),
        ("SECRET_KEY_FALLBACKS", [SIGNATURE], SIGNATURE),
        ("SHOPS", ({"name": "bakery", "keys": {"maps": SIGNATURE}},), SIGNATURE),
        ("FTP_PASSWORD", "teapots", "teapots"),
    ],
)
def test_a_nested_or_short_secret_setting_is_removed(settings: Any, name: str, value: Any, secret: str) -> None:
    setattr(settings, name, value)
    harmless = f"shop.Mailer of the bakery refuses {settings.AUTH_USER_MODEL} with"
    assert report_of({"message": f"{harmless} {secret}"}).message == f"{harmless} [removed]"


def charge(digits: str) -> None:
    raise ValueError(f"{digits} was declined")


@sensitive_variables("number", "check")
def pay(number: str, check: int, shop: str) -> None:
    charge(number)


@sensitive_variables("number", "check")
async def pay_async(number: str, check: int, shop: str) -> None:
    charge(number)


@sensitive_variables("number", "check")
def pay_and_log(number: str, check: int, shop: str) -> None:
    try:
        charge(number)
    except ValueError:
        logging.getLogger("shop").exception("cannot pay")


@pytest.mark.parametrize("function", [pay, async_to_sync(pay_async), pay_and_log])
@pytest.mark.parametrize("debug", [False, True])
def test_sensitive_variables_are_removed(function: Any, debug: bool, stored: Stored, settings: Any) -> None:
    settings.DEBUG = debug
    report_failure(lambda: function(CARD, 123, "bakery"))
    assert CARD not in stored()
    report = msgspec.json.decode(ErrorSample.objects.get().report, type=Report)
    variables = report.exceptions[-1].frames[-2].variables
    assert variables == {"number": "[removed]", "check": "[removed]", "shop": "'bakery'"}


def test_a_log_message_does_not_repeat_a_sensitive_variable(stored: Stored) -> None:
    @sensitive_variables()
    def refuse(number: str) -> None:
        logging.getLogger("shop").error("%s is declined", number)

    refuse(CARD)
    stored()
    assert ErrorKind.objects.get().title == "[removed] is declined"


def test_a_client_with_another_transport_gets_no_sensitive_values(stored: Stored) -> None:
    events = []
    with sentry_sdk.isolation_scope() as scope:
        scope.set_client(
            sentry_sdk.Client(before_send=lambda event, hint: events.append(event), default_integrations=False)
        )
        report_failure(lambda: pay(CARD, 123, "bakery"))
    assert MARKS not in events[0]


@pytest.mark.parametrize(
    ("marked", "form"),
    [(("number", "check"), '{"number": "[removed]", "check": "[removed]", "shop": "bakery"}'), ((), "[removed]")],
)
def test_sensitive_post_parameters_are_removed(marked: tuple[str, ...], form: str, stored: Stored) -> None:
    @sensitive_post_parameters(*marked)
    def view(request: HttpRequest) -> HttpResponse:
        posted = request.POST
        raise ValueError(f"{posted['number']} was declined")

    request = RequestFactory().post("/", {"number": CARD, "check": "123", "shop": "bakery"})
    with sentry_sdk.isolation_scope() as scope:
        # The SDK's integration adds the form in this way, but it would patch Django for all later tests.
        scope.add_event_processor(lambda event, hint: {**event, "request": {"data": request.POST.dict()}})
        report_failure(lambda: view(request))
    assert CARD not in stored()
    report = msgspec.json.decode(ErrorSample.objects.get().report, type=Report)
    assert report.details["form"] == form
    assert report.exceptions[0].frames[-1].variables["posted"] == "[removed]"


OLD_EVENT = {"exception": [{"type": "HTTPError", "value": f"403 for {LINK}"}]}


def report_of_0_10() -> Report:
    frames = [
        Frame("shop/views.py", "join", 1, variables={"key": repr(f"MTc:1vVabc:{SIGNATURE}"), "team": "'bakery'"}),
        Frame("django/views/decorators/debug.py", "sensitive_post_parameters_wrapper", 1, in_app=False),
        Frame("django/views/decorators/debug.py", "sensitive_variables_wrapper", 1, in_app=False),
        Frame("shop/pay.py", "pay", 1, variables={"number": repr(CARD)}),
    ]
    exceptions = [RaisedException("HTTPError", f"403 for {LINK}", frames)]
    details = {"form": json.dumps({"number": CARD})}
    return Report("1", time.time(), "python", "", exceptions, url=quote(LINK), details=details, before=[LINK])


@pytest.mark.parametrize("queue", [errors, browser_errors], ids=lambda queue: queue.name)
def test_a_report_that_waits_during_the_upgrade_is_redacted(queue: Any, stored: Stored) -> None:
    queue_json_publish(queue, ErrorOccurrences("kind", report_of_0_10(), 1, time.time()))
    texts = stored()
    assert (SIGNATURE in texts, CARD in texts, "bakery" in texts) == (False, False, True)


def test_the_migration_redacts_stored_errors_and_keeps_their_identity(stored: Stored) -> None:
    kind = ErrorKind.objects.create(
        kind=kind_of(OLD_EVENT),
        title=f"{'x' * 190} /?key=a",
        message=f"403 for {LINK}",
        place=quote(LINK),
        count=7,
        first_seen=1,
        last_seen=time.time(),
    )
    ErrorSample.objects.create(kind=kind, at=time.time(), report=msgspec.json.encode(report_of_0_10()).decode())
    (operation,) = import_module("postroom.processors.errors.migrations.0005_redact").Migration.operations
    operation.code(apps, SimpleNamespace(connection=connection))
    texts = stored()
    assert (SIGNATURE in texts, CARD in texts, "bakery" in texts) == (False, False, True)
    collect.collect(OLD_EVENT)
    stored()
    kind = ErrorKind.objects.get()
    assert (kind.count, len(kind.title)) == (8, 200)
