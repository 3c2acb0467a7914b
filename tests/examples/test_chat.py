"""The whole chat as `make run` starts it: a browser, a mail server, processors, and nothing left at the end."""

import contextlib
import os
import re
import signal
import socket
import sqlite3
import sys
import time
from collections.abc import Callable, Iterator
from html import unescape
from http.cookiejar import CookieJar
from pathlib import Path
from urllib.parse import urlencode
from urllib.request import HTTPCookieProcessor, build_opener

import pytest

from testbed.postgres import Postgres
from testbed.rabbit import RabbitNode, free_ports
from testbed.waiting import TIMEOUT, eventually
from tests.examples.conftest import Run

CHAT = Path(__file__).parents[2] / "examples" / "chat"


class Browser:
    """Follows links, keeps cookies and sends forms with their tokens."""

    def __init__(self, url: str) -> None:
        self.url = url.rstrip("/")
        self._opener = build_opener(HTTPCookieProcessor(CookieJar()))

    def get(self, page: str) -> str:
        with self._opener.open(self.url + page, timeout=TIMEOUT) as answer:
            return str(answer.read().decode())

    def post(self, page: str, **fields: str) -> tuple[str, float]:
        """Sends the form on the page. Returns the answer, redirects followed, and how long it took."""
        token = re.search(r'name="csrfmiddlewaretoken" value="(\w+)"', self.get(page))
        assert token is not None
        body = urlencode(fields | {"csrfmiddlewaretoken": token[1]}).encode()
        start = time.monotonic()
        with self._opener.open(self.url + page, body, timeout=TIMEOUT) as answer:
            return str(answer.read().decode()), time.monotonic() - start


@pytest.fixture(params=["sqlite", pytest.param("postgresql", marks=[pytest.mark.postgres, pytest.mark.slow])])
def broker(request: pytest.FixtureRequest) -> Iterator[list[str]]:
    """The chat's options for this broker."""
    if request.param == "sqlite":
        yield []
        return
    server: Postgres = request.getfixturevalue("postgres_server")
    server.create("chat")
    yield ["--broker", server.address("chat")]
    server.drop("chat")


@pytest.mark.skipif(sys.platform != "linux", reason="looks for what is left in /proc")
def test_a_new_user_can_send_five_hundred_invitations(start: Callable[..., Run], broker: list[str]) -> None:
    run = start("--port", str(free_ports(1)[0]), "--smtp-delay", "1", *broker)
    browser = Browser(run.url)

    def link_in_mail_to(address: str) -> str:
        eventually(lambda: 'href="/mailbox/' in browser.get(f"/mailbox/?to={address}").partition('class="mails"')[2])
        number = re.search(r'class="mails".*?href="(/mailbox/\d+/)"', browser.get(f"/mailbox/?to={address}"), re.S)
        assert number is not None
        link = re.search(r'href="(http://127[^"]+)"', browser.get(number[1]))
        assert link is not None
        return unescape(link[1]).removeprefix(run.url.rstrip("/"))

    page, _ = browser.post("/sign-up/", name="Bob", email="bob@example.com", password="difference engine")
    assert "Look into your mail" in page
    page, _ = browser.post(link_in_mail_to("bob@example.com"), password="difference engine")
    assert "Start a team" in page
    page, _ = browser.post("/teams/new/", name="Engine builders")
    assert "Nothing said yet" in page
    page, _ = browser.post("/t/engine-builders/c/general/", text="hello <everybody>")
    assert "hello &lt;everybody&gt;" in page

    guests = "\n".join(f"guest{number}@example.com" for number in range(500))
    page, took = browser.post("/t/engine-builders/invite/", addresses=guests)
    assert "500 invitations on the way" in page
    assert took < 20, "no mail server was waited for: all together would take minutes"
    invited = link_in_mail_to("guest0@")
    guest = Browser(run.url)
    page, _ = guest.post(invited, name="Guest", password="analytical engine")
    assert "hello &lt;everybody&gt;" in page
    eventually(lambda: re.search(r"<dt>Sent</dt><dd>[1-9]", browser.get("/t/engine-builders/people/")))
    assert re.search(r"<dt>Waiting</dt><dd>[1-9]", browser.get("/t/engine-builders/people/"))
    staff = Browser(run.url)
    staff.post("/sign-in/", username="demo@example.com", password="let-me-in-please")
    eventually(lambda: ">Bob</a>" in staff.get("/activity/"))

    started = run.processes()
    assert len(started) >= 5, started
    os.kill(run.process.pid, signal.SIGINT)
    assert run.process.wait(TIMEOUT) == 0, run.output()
    assert run.processes() == {}
    assert run.files() == []


@pytest.mark.slow
def test_a_guest_who_does_not_join_is_reminded(start: Callable[..., Run]) -> None:
    run = start("--port", str(free_ports(1)[0]), CHAT_REMIND_AFTER="10")
    browser = Browser(run.url)
    browser.post("/sign-in/", username="demo@example.com", password="let-me-in-please")
    browser.post("/t/babbage/invite/", addresses="guest@example.com")
    eventually(lambda: "follow_up" in browser.get("/queues/flows/"))
    eventually(lambda: ">reminded<" in browser.get("/t/babbage/people/"))
    eventually(lambda: mails_to(browser, "guest@") == 2)


@contextlib.contextmanager
def sqlite_away(run: Run) -> Iterator[None]:
    """Somebody else keeps the broker's file to himself."""
    (file,) = run.tmp.glob("chat-*/queues.db")
    with contextlib.closing(sqlite3.connect(file, timeout=20, isolation_level=None)) as broker:
        broker.execute("BEGIN IMMEDIATE")
        yield
        broker.execute("ROLLBACK")


@contextlib.contextmanager
def rabbitmq_away(node: RabbitNode) -> Iterator[None]:
    node.wait_for_declarations()
    node.kill()
    yield
    node.start()


WAIT = 2.0  # seconds: the chat's publish timeout, which who waits for the broker would wait for, each time


def at_once(post: Callable[[int], tuple[str, float]]) -> str:
    """What the form answers that ``post`` sends three times, which took less than waiting for the broker, once at
    least: a busy machine holds up one or the other."""
    answers = [post(time) for time in range(3)]
    assert min(took for _, took in answers) < WAIT
    return answers[-1][0]


SOON = {"CHAT_PUSH_AFTER": "1", "CHAT_MAIL_AFTER": "3", "CHAT_REMIND_AFTER": "86400"}
"""Grace gets her mail while the test waits, and no guest gets a reminder."""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="by the parent's death signal")
@pytest.mark.parametrize("kind", ["sqlite", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)])
def test_the_chat_goes_on_without_the_broker_until_it_is_killed(
    start: Callable[..., Run], kind: str, request: pytest.FixtureRequest
) -> None:
    """Requests succeed during an outage of the broker. Afterwards each mail is sent once, and can be answered."""
    port = str(free_ports(1)[0])
    if kind == "sqlite":
        run = start("--port", port, **SOON)
        away = sqlite_away(run)
    else:
        node = request.getfixturevalue("rabbit_node")
        run = start("--port", port, "--broker", node.url, **SOON)
        away = rabbitmq_away(node)
    browser = Browser(run.url)
    browser.post("/sign-in/", username="demo@example.com", password="let-me-in-please")
    page, _ = browser.post("/t/babbage/invite/", addresses="guest@example.com bounce@example.com")
    assert "2 invitations on the way" in page
    eventually(lambda: "2 of 2 done" in browser.get("/t/babbage/people/"))
    assert mails_to(browser, "guest@") == 1
    # The first wait creates RabbitMQ's delay queues. A kill during that can leave one of them without a leader.
    eventually(lambda: "follow_up invitation-1 is suspended" in run.output())

    guests = [f"late{number}@example.com" for number in range(20)]
    with away:
        page = at_once(lambda time: browser.post("/t/babbage/invite/", addresses=" ".join(guests[time::3])))
        assert "6 invitations on the way" in page
        page = at_once(lambda time: browser.post("/t/babbage/c/general/", text=f"@Grace, the broker is away. {time}"))
        assert "the broker is away. 2" in page
        page = at_once(
            lambda time: Browser(run.url).post(
                "/sign-up/", name="Bob", email=f"bob{time}@example.com", password="difference engine"
            )
        )
        assert "Look into your mail" in page
        assert sum(mails_to(browser, name) for name in ("late", "grace@", "bob")) == 0
    eventually(lambda: "22 of 22 done" in browser.get("/t/babbage/people/"))
    eventually(lambda: (mails_to(browser, "bob"), mails_to(browser, "grace@")) == (3, 1))
    letter = re.search(r'href="(/mailbox/\d+/)"', browser.get("/mailbox/?to=grace@"))
    assert letter is not None
    assert re.findall(r"the broker is away\. (\d)", browser.get(letter[1])) == ["0", "1", "2"]
    assert [mails_to(browser, name) for name in (*guests, "bob0@", "bob1@", "bob2@")] == [1] * 23

    page, _ = browser.post(letter[1], text="It is back.")
    assert "Your answer is on its way." in page
    eventually(lambda: "It is back." in browser.get("/t/babbage/c/general/"))
    assert re.search(r"is away\. 2.*Grace.*It is back", browser.get("/t/babbage/c/general/"), re.S)

    run.process.kill()
    eventually(lambda: run.processes() == {})


def mails_to(browser: Browser, address: str) -> int:
    """How many mails to it have been sent."""
    return len(re.findall(r'href="/mailbox/\d+/"', browser.get(f"/mailbox/?to={address}")))


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="looks for what is left in /proc")
def test_a_part_that_dies_is_started_again_and_mails_go_out(start: Callable[..., Run]) -> None:
    run = start("--port", str(free_ports(1)[0]), **SOON)
    browser = Browser(run.url)
    browser.post("/sign-in/", username="demo@example.com", password="let-me-in-please")
    browser.post("/t/babbage/c/lunch/", text="@Grace, a moth?")
    eventually(lambda: re.search("push_unread 01.* succeeded in ", run.output()))  # between her push and her mail
    for part in ("mail.catcher", "--each"):
        os.kill(next(pid for pid, command in run.processes().items() if part in command), signal.SIGKILL)
    eventually(lambda: run.output().count("was killed by SIGKILL") == 2)
    browser.post("/t/babbage/invite/", addresses="guest@example.com")
    eventually(lambda: "guest@example.com" in browser.get("/mailbox/"))
    eventually(lambda: mails_to(browser, "grace@") == 1)
    run.process.terminate()
    assert run.process.wait(TIMEOUT) == 0
    assert run.processes() == {}
    assert run.files() == []


@pytest.mark.slow
def test_a_stop_loses_no_page_view_and_cuts_off_no_mail(start: Callable[..., Run], tmp_path: Path) -> None:
    options = "--port", str(free_ports(1)[0]), "--keep", str(tmp_path / "data"), "--smtp-delay", "1"
    run = start(*options)
    browser = Browser(run.url)
    browser.post("/sign-in/", username="demo@example.com", password="let-me-in-please")
    for _ in range(5):
        browser.get("/t/babbage/people/")
    run.end()

    def views() -> int:
        with contextlib.closing(sqlite3.connect(tmp_path / "data" / "chat.sqlite3", timeout=TIMEOUT)) as database:
            query = "SELECT count FROM user_activity WHERE page LIKE '%/people/' AND client = 'program'"
            return sum(count for (count,) in database.execute(query))

    run = start(*options)
    eventually(lambda: views() == 5, run.output)
    browser.post("/t/babbage/invite/", addresses=" ".join(f"guest{number}@example.com" for number in range(100)))
    eventually(lambda: mails_to(browser, "guest"))
    run.end()
    mail_lines = re.findall(r"\| email\w* \w{20,} .*", run.output())
    assert mail_lines
    assert [line for line in mail_lines if " succeeded in " not in line] == []


@pytest.mark.slow
def test_the_chat_can_be_stopped_while_it_starts(start: Callable[..., Run]) -> None:
    """SIGINT and SIGTERM have the same handler, and other tests send them."""
    run = start("--port", str(free_ports(1)[0]), until="chat-")
    run.process.send_signal(signal.SIGHUP)
    assert run.process.wait(TIMEOUT) == 0, run.output()
    assert run.files() == []


@pytest.mark.medium
def test_a_taken_port_is_reported(start: Callable[..., Run]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = str(taken.getsockname()[1])
        run = start("--port", port)
        assert run.process.wait(TIMEOUT) == 1
    assert run.output() == f"chat: port {port} is taken; name another with --port\n"
    assert run.files() == []
