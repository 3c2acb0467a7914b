"""Makes a form that is sent twice act once, and tells the user on the next page what has happened.

A submission is recognized by its fields. They include the CSRF token, which differs each time a page is rendered.
All web processes write their submissions to one stream of the broker, whose order decides which was the first.
"""

import base64
import hashlib
import logging
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial, wraps
from typing import Any, Final
from urllib.parse import parse_qsl, urlencode, urlsplit

import msgspec
from django.http import HttpRequest, HttpResponseBase, HttpResponseRedirect
from django.utils.http import url_has_allowed_host_and_scheme
from msgspec import Struct

from postroom.base.formatting import truncate
from postroom.base.text.printable import safe
from postroom.base.wire.message import new_id
from postroom.base.wire.stream import SUBMISSIONS
from postroom.errors import PostroomError
from postroom.extend import DecodedEntry, TypedStream, broker

from .permission import View

log = logging.getLogger("postroom")

RETENTION: Final = 3600.0
"""Seconds for which a repeated submission is recognized."""
WRITE_TIMEOUT: Final = 3.0
OUTCOME_TIMEOUT: Final = 20.0
"""Seconds for which a repeated submission waits for the outcome of the first."""
POLL_INTERVAL: Final = 0.1
COOKIE: Final = "postroom_notice"
COOKIE_AGE: Final = 60
MAX_NOTICE_LENGTH: Final = 500
_NOTICE: Final = "postroom.notice"


class Notice(Struct, frozen=True):
    """What an action has done. ``job_url`` is the page of the job that it concerns."""

    text: str
    job_url: str = ""
    is_warning: bool = False


class Outcome(Struct, frozen=True):
    """Where a submission has led. A parameter is None if it repeats the request's, so no searched value is stored."""

    address: str
    parameters: list[tuple[str, str | None]]
    notice: Notice | None


class SubmissionEntry(Struct, frozen=True):
    """The start or the end of one request. A request that has ended without an ``outcome`` has changed nothing."""

    key: str
    request: str
    has_ended: bool = False
    outcome: Outcome | None = None


def acts_once(view: View) -> View:
    """Decorates a view, so that a form that is posted again gets the redirect and the notice of the first time.

    If the view has neither redirected nor called ``show_notice``, it has refused the form, which may be sent again.
    If the broker cannot record the submission, the view runs anyway, because the action may be the repair.
    """

    @wraps(view)
    def run_view(request: HttpRequest, *args: Any, **kwargs: Any) -> HttpResponseBase:
        act = partial(view, request, *args, **kwargs)
        response = _Submission(request).respond(act) if request.POST.get("csrfmiddlewaretoken") else act()
        notice = request.META.get(_NOTICE)
        if notice and isinstance(response, HttpResponseRedirect):
            value = base64.urlsafe_b64encode(msgspec.json.encode(notice)).decode()
            response.set_cookie(COOKIE, value, COOKIE_AGE, httponly=True, samesite="Lax")
        elif COOKIE in request.COOKIES and response.status_code == 200 and "live" not in request.GET:
            response.delete_cookie(COOKIE, samesite="Lax")
        return response

    return run_view


def show_notice(request: HttpRequest, text: str, job_url: str = "", *, is_warning: bool = False) -> None:
    """Sets what the page says to which a view with ``acts_once`` redirects. It replaces an earlier notice."""
    request.META[_NOTICE] = Notice(truncate(safe(text), MAX_NOTICE_LENGTH), job_url, is_warning)


def read_notice(request: HttpRequest) -> Notice | None:
    """Returns the notice of the action that has redirected to this page, for ``postroom/notice.html``."""
    try:
        notice = msgspec.json.decode(base64.urlsafe_b64decode(request.COOKIES.get(COOKIE, "")), type=Notice)
    except ValueError, msgspec.DecodeError:
        return None
    if notice.job_url and not url_has_allowed_host_and_scheme(notice.job_url, allowed_hosts=None):
        return None
    return notice


class _Submission:
    def __init__(self, request: HttpRequest) -> None:
        self._request = request
        self._id = new_id()
        # The random token keeps anybody from guessing the other fields from the key.
        form = f"{request.path}?{request.GET.urlencode()} {request.POST.urlencode()}"
        self._key = hashlib.sha256(form.encode()).hexdigest()

    def respond(self, act: Callable[[], HttpResponseBase]) -> HttpResponseBase:
        try:
            self._stream = TypedStream(broker(), SUBMISSIONS, SubmissionEntry)
            self._stream.append(SubmissionEntry(self._key, self._id), WRITE_TIMEOUT)
            first_outcome = self._await_first()
        except PostroomError as error:
            log.warning("a form could not be recorded, so it will act again if it is sent again: %s", error)
            return act()
        response = None
        try:
            response = self._repeat(first_outcome) if first_outcome else act()
            return response
        finally:
            with suppress(PostroomError):
                self._stream.append(
                    SubmissionEntry(self._key, self._id, True, self._outcome(response)), WRITE_TIMEOUT
                )

    def _await_first(self) -> Outcome | None:
        """Returns the outcome of the first request with this key that was not refused, or None if it is this one."""
        deadline = time.monotonic() + OUTCOME_TIMEOUT
        while time.monotonic() < deadline:
            records: list[DecodedEntry[SubmissionEntry]] = []
            self._stream.read_since(records.append, RETENTION)
            latest = {record.value.request: record.value for record in records if record.value.key == self._key}
            first = next((entry for entry in latest.values() if entry.outcome or not entry.has_ended), None)
            if first and (first.outcome or first.request == self._id):
                return first.outcome
            time.sleep(POLL_INTERVAL)
        text = "This form was already sent, and its outcome is not known yet. Reload this page in a moment."
        return self._same_page(Notice(text, is_warning=True))

    def _same_page(self, notice: Notice) -> Outcome:
        return Outcome(self._request.path, [(name, None) for name in self._request.GET], notice)

    def _outcome(self, response: HttpResponseBase | None) -> Outcome | None:
        notice = self._request.META.get(_NOTICE)
        if not isinstance(response, HttpResponseRedirect):
            return None if notice is None else self._same_page(notice)
        url = urlsplit(response.url)
        parameters = [
            (name, None if value == self._request.GET.get(name) else value)
            for name, value in parse_qsl(url.query, keep_blank_values=True)
        ]
        return Outcome(url._replace(query="").geturl(), parameters, notice)

    def _repeat(self, outcome: Outcome) -> HttpResponseRedirect:
        self._request.META[_NOTICE] = outcome.notice
        query = [(name, self._request.GET[name] if value is None else value) for name, value in outcome.parameters]
        return HttpResponseRedirect(urlsplit(outcome.address)._replace(query=urlencode(query)).geturl())
