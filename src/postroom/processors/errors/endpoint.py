"""The views to which Sentry's SDKs send errors: ``api/<project>/envelope/`` and ``api/<project>/store/``.

Attachments are skipped. For SDKs that send them, a proxy must accept large bodies: ``client_max_body_size 100m;`` in
nginx.
"""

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
from .envelope import Envelope, EnvelopeRefused, Item, decompressed, discarded_errors, dsn_key, read_event
from .rate_limit import MAX_PER_MINUTE, may_send

log = logging.getLogger("postroom")

RETRY_AFTER = 30
"""The seconds for which a rate-limited SDK is asked to stop sending errors."""


Parser = Callable[[BufferedReader, str], tuple[Any, list[Item]]]
"""A function that takes a request's body and key, and returns the event's id and the items. It raises ValueError."""


@csrf_exempt
@login_not_required
def collect(request: HttpRequest, project: int, read: Parser) -> HttpResponse:
    """Collects the errors in a POST request, and answers CORS preflight requests. Never raises, because a Sentry SDK
    in this process would report the exception to this same view."""
    if request.method == "OPTIONS":
        response = HttpResponse()
        response["Access-Control-Allow-Methods"] = "POST"
        response["Access-Control-Allow-Headers"] = (
            "Content-Type, Content-Encoding, Authorization, X-Sentry-Auth, Sentry-Trace, Baggage"
        )
        response["Access-Control-Max-Age"] = "86400"
    elif request.method != "POST":
        response = _error_response(405, "send errors with POST")
    else:
        try:
            response = _receive(request, read)
        except Exception:
            log.warning(
                "an error report from a client could not be read, so it is missing from the list of errors",
                exc_info=True,
            )
            response = _error_response(500, "the server's log says why")
    response["Access-Control-Allow-Origin"] = "*"  # the key controls access, and responses hold no private data
    response["Access-Control-Expose-Headers"] = "X-Sentry-Error, X-Sentry-Rate-Limits, Retry-After"
    return response


def _receive(request: HttpRequest, read: Parser) -> HttpResponse:
    """Checks the request's key, parses its body with ``read``, and collects its errors. Returns the response, which
    has status 429 if a limit is reached."""
    if not getattr(settings, "ERRORS_KEY", ""):
        return _error_response(403, "set ERRORS_KEY in the server's settings")
    try:
        key = _request_key(request)
        if key:
            _check_key(key)
        event_id, items = read(
            decompressed(_body_reader(request), request.headers.get("Content-Encoding", "").lower()), key
        )
    except ValueError as error:
        return _error_response(error.status if isinstance(error, EnvelopeRefused) else 400, str(error))
    except UnreadablePostError:
        return _error_response(400, "the connection was closed too early")
    refused = None
    for kind, item in items:
        if kind != "event":
            for number, reason in discarded_errors(item):
                collect_lost(number, reason)
        elif not may_send(request):
            collect_lost(1, "one address has sent too many")
            refused = _error_response(429, f"an address may send {MAX_PER_MINUTE} errors a minute")
        elif not collect_public(item):
            refused = _error_response(429, "there are too many different errors")
    if refused is None:
        return JsonResponse({"id": event_id})
    refused["Retry-After"] = str(RETRY_AFTER)
    refused["X-Sentry-Rate-Limits"] = f"{RETRY_AFTER}:error:organization"
    return refused


def read_envelope(data: BufferedReader, key: str) -> tuple[Any, list[Item]]:
    """Parses a request to Sentry's envelope endpoint, and returns the event's id and the items. If the request has no
    key, checks the one in the envelope's DSN."""
    envelope = Envelope(data)
    if not key:
        _check_key(dsn_key(envelope.header.get("dsn")))
    return envelope.header.get("event_id"), envelope.items()


def read_store(data: BufferedReader, key: str) -> tuple[Any, list[Item]]:
    """Parses a request to Sentry's legacy store endpoint, and returns the event's id and the event as the only
    item."""
    _check_key(key)
    event = read_event(data)
    return event.get("event_id"), [("event", event)]


def _body_reader(request: HttpRequest) -> Callable[[int], bytes]:
    """Returns a function that reads the request's body. A chunked body, which Node sends, is read from the WSGI
    input, because Django treats it as empty."""
    environ: dict[str, Any] = getattr(request, "environ", {})
    if "chunked" in environ.get("HTTP_TRANSFER_ENCODING", "").lower():
        read: Callable[[int], bytes] = environ["wsgi.input"].read
        return read
    return request.read


def _request_key(request: HttpRequest) -> str:
    for header in ("X-Sentry-Auth", "Authorization"):
        if match := re.search(r"sentry_key=([^,\s]+)", request.headers.get(header, "")):
            return match[1]
    return request.GET.get("sentry_key", "")


def _check_key(key: str) -> None:
    if not constant_time_compare(key.encode("utf-8", "replace"), settings.ERRORS_KEY):
        raise EnvelopeRefused(403, "the key in the DSN is not ERRORS_KEY")


def _error_response(status: int, reason: str) -> HttpResponse:
    return JsonResponse({"detail": reason}, status=status, headers={"X-Sentry-Error": reason})
