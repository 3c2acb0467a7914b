"""Where Sentry's libraries send errors: the pages ``api/<project>/envelope/`` and ``api/<project>/store/``."""

import logging
import re
from collections.abc import Callable
from io import BufferedReader
from typing import Any

from django.conf import settings
from django.contrib.auth.decorators import login_not_required
from django.http import HttpRequest, HttpResponse, JsonResponse, UnreadablePostError
from django.utils.crypto import constant_time_compare
from django.views.decorators.csrf import csrf_exempt

from .collect import collect_lost, collect_public
from .envelope import Envelope, Item, Refused, key_of, lost_of, read_event, unpacked
from .rate_limit import MOST_A_MINUTE, may_send

log = logging.getLogger("postroom")

PAUSE = 30
"""Seconds. If there is no room for more errors, we ask libraries to send none for so long."""


Read = Callable[[BufferedReader, str], tuple[Any, list[Item]]]
"""Takes the body and the key of the request, and returns the event's id and the items. Raises ValueError."""


@csrf_exempt
@login_not_required
def collect(request: HttpRequest, project: int, read: Read) -> HttpResponse:
    """Collects the errors in the request. Never raises, because a Sentry library in this process would report that to
    this page."""
    if request.method == "OPTIONS":
        response = HttpResponse()
        response["Access-Control-Allow-Methods"] = "POST"
        response["Access-Control-Allow-Headers"] = (
            "Content-Type, Content-Encoding, Authorization, X-Sentry-Auth, Sentry-Trace, Baggage"
        )
        response["Access-Control-Max-Age"] = "86400"
    elif request.method != "POST":
        response = _refused(405, "send errors with POST")
    else:
        try:
            response = _receive(request, read)
        except Exception:
            log.warning("what a library sent could not be read", exc_info=True)
            response = _refused(500, "the server's log says why")
    response["Access-Control-Allow-Origin"] = "*"  # the key decides, and a response contains nothing
    response["Access-Control-Expose-Headers"] = "X-Sentry-Error, X-Sentry-Rate-Limits, Retry-After"
    return response


def _receive(request: HttpRequest, read: Read) -> HttpResponse:
    if not getattr(settings, "ERRORS_KEY", ""):
        return _refused(403, "set ERRORS_KEY in the server's settings")
    try:
        key = _key(request)
        if key:
            _check(key)
        event_id, items = read(unpacked(_body(request), request.headers.get("Content-Encoding", "").lower()), key)
    except ValueError as error:
        return _refused(error.status if isinstance(error, Refused) else 400, str(error))
    except UnreadablePostError:
        return _refused(400, "the connection was closed too early")
    refused = None
    for kind, item in items:
        if kind != "event":
            for number, reason in lost_of(item):
                collect_lost(number, reason)
        elif not may_send(request):
            collect_lost(1, "one address has sent too many")
            refused = _refused(429, f"an address may send {MOST_A_MINUTE} errors a minute")
        elif not collect_public(item):
            refused = _refused(429, "there are too many different errors")
    if refused is None:
        return JsonResponse({"id": event_id})
    refused["Retry-After"] = str(PAUSE)
    refused["X-Sentry-Rate-Limits"] = f"{PAUSE}:error:organization"
    return refused


def read_envelope(data: BufferedReader, key: str) -> tuple[Any, list[Item]]:
    """What Sentry's libraries send."""
    envelope = Envelope(data)
    if not key:
        _check(key_of(envelope.header.get("dsn")))
    return envelope.header.get("event_id"), envelope.items()


def read_store(data: BufferedReader, key: str) -> tuple[Any, list[Item]]:
    """What those send that are too old for envelopes."""
    _check(key)
    event = read_event(data)
    return event.get("event_id"), [("event", event)]


def _body(request: HttpRequest) -> Callable[[int], bytes]:
    """The request itself is empty if it is sent in chunks, as Node does."""
    environ: dict[str, Any] = getattr(request, "environ", {})
    if "chunked" in environ.get("HTTP_TRANSFER_ENCODING", "").lower():
        read: Callable[[int], bytes] = environ["wsgi.input"].read
        return read
    return request.read


def _key(request: HttpRequest) -> str:
    """From a header or the address. Empty if it can only be in the envelope."""
    for header in ("X-Sentry-Auth", "Authorization"):
        if match := re.search(r"sentry_key=([^,\s]+)", request.headers.get(header, "")):
            return match[1]
    return request.GET.get("sentry_key", "")


def _check(key: str) -> None:
    if not constant_time_compare(key.encode("utf-8", "replace"), settings.ERRORS_KEY):
        raise Refused(403, "the key in the DSN is not ERRORS_KEY")


def _refused(status: int, reason: str) -> HttpResponse:
    return JsonResponse({"detail": reason}, status=status, headers={"X-Sentry-Error": reason})
