"""Follows the dashboard's links while events and flows are in every state, and reads the words on its pages."""

import html
import re
import time
import urllib.request
from urllib.parse import parse_qsl, urljoin, urlsplit

import pytest

from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.brokers.segments import GapRow
from postroom.core.history.attempt import RecordedAttempt
from postroom.core.history.store import store_of
from postroom.operate.events.state_filter import ATTEMPT_OUTCOMES
from testbed.waiting import TIMEOUT
from tests.django.dashboard.server import APP, Dashboard, stage

__all__ = ["stage"]

OLD_WORDS = (
    r"(?i).{0,40}\b(?:in hand|consumed|finished|(?<!have )done|buried|bury|delayed|(?<!dead )letters)\b.{0,40}"
)
NOT_OUR_WORDS = (
    r'(?s)<(pre|code|textarea)\b.*?</\1>|<(a|span) class="payload".*?</\2>|the handler buried it'
    r"|<(?:h1|title)>\w+\([^<]*\)"
)
"""Payloads, calls, tracebacks, commands, and the reason that is stored when a worker raises ``Bury``."""


@pytest.fixture(scope="module")
def pages(stage):
    """The text of each page, by its address."""
    now, store = time.time(), store_of(stage.broker)
    for queue in ("shop.steps", "shop.signals"):
        stage.broker.declare(queue)
    later = [Message("later", b"{}", {}, now), Message("again", b"{}", {h.ATTEMPTS: 1}, now)]
    stage.broker.publish("plain", later, 3600, TIMEOUT)
    attempts = [RecordedAttempt("plain", f"past-{n}", now, 1, each) for n, each in enumerate(ATTEMPT_OUTCOMES)]
    attempts.append(RecordedAttempt("shop", "order-s", now, 1, "consumed", step="sleep"))
    attempts.append(RecordedAttempt("shop", "order-c", now, 1, "consumed", ending="cancelled"))
    attempts.append(RecordedAttempt("shop", "order-caught", now, 1, "failed", ending="done"))
    store.append(store.pack(attempts), [GapRow("consumer", now, now, "pending", "plain")])
    dashboard, opener = Dashboard(stage, *APP), urllib.request.build_opener(urllib.request.HTTPCookieProcessor())
    opener.open(dashboard.login_url, timeout=TIMEOUT).close()
    texts, addresses, kinds = {}, ["/", "/search/", "/search/?state=finished"], set()
    for address in addresses:
        with opener.open(urljoin(dashboard.url, address), timeout=TIMEOUT) as answer:
            if answer.headers.get_content_type() != "text/html":  # An export has the job's own words.
                continue
            page = answer.read().decode()
        labels = " ".join(re.findall('(?:aria-label|data-name|title)="([^"]*)"', page))
        texts[address] = " ".join(re.sub("<[^>]*>", " ", re.sub(NOT_OUR_WORDS, "", page) + labels).split())
        for link in re.findall('<a [^>]*href="([/?][^"#]*)', page):
            target = urljoin(address, html.unescape(link))
            parts = urlsplit(target)
            # A filter by queue gives the same kind of page, and so does every queue without events.
            path = re.sub("^/queue/(?!plain/|other/|threads/|shop/)[^/]+", "", parts.path)
            kind = path, frozenset(each for each in parse_qsl(parts.query) if each[0] != "queue")
            if kind not in kinds:
                kinds.add(kind)
                addresses.append(target)
    return texts


@pytest.mark.slow
def test_each_state_has_one_word(pages):
    assert {"queue", "event", "dead", "flows", "consumers", "audit"} <= {each.split("/")[1] for each in pages}
    assert not {found: address for address, text in pages.items() for found in re.findall(OLD_WORDS, text)}
    for row in ("later scheduled", "again retrying", "past-0 succeeded", "order-s sleeping", "order-c cancelled"):
        assert row in pages["/search/"]
    assert "order-s, at sleep suspended" in pages["/search/?state=finished"]
    assert "order-caught succeeded" in pages["/search/"]


@pytest.mark.medium
def test_times_show_their_zone(pages):
    times = {each for text in pages.values() for each in re.findall(r"\d\d:\d\d:\d\d.{0,9}", text)}
    assert times
    assert not [each for each in times if not each[9:].startswith(time.tzname)]


def test_only_the_page_of_a_flow_names_its_internal_queues(pages):
    naming = [address for address, text in pages.items() if re.search(r"shop\.(steps|signals)", text)]
    assert not [address for address in naming if not address.startswith("/queue/shop")]
