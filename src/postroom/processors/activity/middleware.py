"""The middleware that counts page views."""

import logging
import re
from collections.abc import Callable
from functools import lru_cache
from typing import Any

from asgiref.sync import iscoroutinefunction
from django.http import HttpRequest, HttpResponse
from django.utils.decorators import sync_and_async_middleware

from postroom.processors.pages import route_of, user_of

from .record import record_view

log = logging.getLogger("postroom")

MAX_AGENT_LENGTH = 500  # the rest of a User-Agent is ignored

_PURPOSE_HEADERS = ("Sec-Purpose", "X-Sec-Purpose", "Purpose", "X-Purpose", "X-Moz")
"""The headers that announce a prefetch: the standard one, Turbo's, and those of older browsers."""

_NAVIGATION_HEADERS = ("HX-Boosted", "HX-History-Restore-Request", "X-Up-Fail-Target", "X-PJAX")
"""The headers with which htmx, Unpoly and pjax follow a link or go back. Unpoly names a target for error pages when
it navigates, but not when it polls."""

_SCRIPT_HEADERS = ("HX-Request", "X-Up-Version")
"""The headers that htmx and Unpoly send with other requests too. Browsers send no Sec-Fetch-Dest over plain HTTP."""

_ROBOT = re.compile(r"bot(?![a-z_ ])|crawl|spider|slurp", re.IGNORECASE)
_BROWSER = re.compile(
    r"Mozilla/5\.0 \((?!.*(?:compatible|http|(?i:[a-z]bot[/;)]|crawl|spider|preview))).*AppleWebKit/"
)
_IN_APP_BROWSER = re.compile(
    r"Build/[^;)]*|\b(?:MetaIAB|Viber|WhatsApp|Notion|Blackboard|Sogou|Freespoke|Fluid|Code/|Trae/)|coccoc"
)
"""Matches the names to ignore in a browser's User-Agent. The list of robots has them because these apps' crawlers use
them, but in a browser they name the app in which a person reads the page. The list also has an Android build that
ordinary phones run."""


@sync_and_async_middleware
def count_views(get_response: Callable[[HttpRequest], Any]) -> Callable[[HttpRequest], Any]:
    """Returns middleware that counts views of HTML pages by route: GET requests with status 200, except polls,
    prefetches, those of robots and those answered before their URL is resolved. It may stand anywhere in MIDDLEWARE,
    and never blocks a request or makes it fail."""
    if iscoroutinefunction(get_response):

        async def respond_async(request: HttpRequest) -> HttpResponse:
            return _count_view(request, await get_response(request))

        return respond_async

    return lambda request: _count_view(request, get_response(request))


def _count_view(request: HttpRequest, response: HttpResponse) -> HttpResponse:
    """Records a page view if the request is one, and returns the response unchanged. Exceptions are only logged."""
    try:
        page = route_of(request)
        if page and _is_page(request, response) and not _is_prefetch(request) and _is_navigation(request, response):
            user = user_of(request)
            agent = request.headers.get("User-Agent")
            # Django's test client sends no User-Agent, and must count as a person.
            if user or agent is None or not is_robot(agent):
                record_view(page, user, _client_type(agent or ""))
    except Exception:  # counting must never break the page
        log.exception(
            "a view of %s was not counted because of the error below. The response is not affected", request.path
        )
    return response


def _is_page(request: HttpRequest, response: HttpResponse) -> bool:
    is_html = response.headers.get("Content-Type", "").startswith("text/html")
    return is_html and request.method == "GET" and response.status_code == 200


def _is_prefetch(request: HttpRequest) -> bool:
    """Returns whether the page is loaded in advance or for a thumbnail, so that nobody may ever see it."""
    purposes = (request.headers.get(name, "") for name in _PURPOSE_HEADERS)
    return "HX-Preloaded" in request.headers or any(text.startswith(("prefetch", "preview")) for text in purposes)


def _is_navigation(request: HttpRequest, response: HttpResponse) -> bool:
    """Returns whether the request opens a page, unlike a poll or another request for a part of the open one. A
    request that does not say what it is for counts as a navigation."""
    headers = request.headers
    if any(name in headers for name in _NAVIGATION_HEADERS):
        return True
    if response.headers.get("HX-Push-Url", "false") != "false":
        return True
    if "Turbo-Frame" in headers:
        return False
    # Turbo Drive and Turbolinks accept XHTML as a browser's navigation does, and a service worker passes that on.
    if "application/xhtml+xml" in headers.get("Accept", ""):
        return True
    # Android's WebView sends the name of its app in X-Requested-With.
    if headers.get("X-Requested-With") == "XMLHttpRequest" or any(name in headers for name in _SCRIPT_HEADERS):
        return False
    return headers.get("Sec-Fetch-Dest", "document") in ("document", "iframe", "frame")


def _client_type(agent: str) -> str:
    """Classifies a User-Agent as ``program``, ``phone`` or ``computer``. The header itself is not stored, because a
    client can send any text, and each would add a row."""
    if not agent.startswith(("Mozilla/", "Opera/")):
        return "program"
    return "phone" if "Mobi" in agent or "Opera Mini" in agent else "computer"


def is_robot(agent: str) -> bool:
    """Returns whether the User-Agent is empty or in a public list of robots. An in-app browser is not a robot."""
    return not agent or _is_known_robot(agent[:MAX_AGENT_LENGTH])


@lru_cache(10_000)
def _is_known_robot(agent: str) -> bool:
    """Returns whether the list in ``crawleruseragents`` has the User-Agent. Without that package, it looks for a few
    keywords."""
    try:
        # Imported late, because the import loads the whole list.
        from crawleruseragents import is_crawler
    except ImportError:  # installed without postroom[django]
        return bool(_ROBOT.search(agent))
    return bool(is_crawler(_IN_APP_BROWSER.sub("", agent) if _BROWSER.match(agent) else agent))
