"""Open pages of the chat while its servers restart and its users change, in real browsers."""

import os
import re
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page, expect

from postroom.base.wire.message import new_id
from testbed.rabbit import free_ports
from testbed.waiting import STARTUP_TIMEOUT, TIMEOUT, eventually
from tests.examples.browsing import say, sign_in, sign_in_on
from tests.examples.conftest import CHAT, Run

RECORDS_WHO_LEAVES = """window.left = [];
  document.addEventListener("live:event", ({ detail }) => left.push(...(detail.offline ?? [])));
"""
USES_PORT = """window.WebSocket = class extends WebSocket {
  constructor(url, protocols) { super(Object.assign(new URL(url), { port: %d }), protocols); }
};"""
"""Stands in for a load balancer. If that port is closed, the page falls back to a stream from the usual server."""


@pytest.fixture(
    params=[
        "sqlite",
        pytest.param("postgresql", marks=pytest.mark.postgres),
        pytest.param("rabbitmq", marks=pytest.mark.rabbitmq),
    ]
)
def broker(request: pytest.FixtureRequest) -> Iterator[dict[str, str]]:
    """The chat's environment variables for this broker."""
    if request.param == "sqlite":
        yield {}
    elif request.param == "postgresql":
        server = request.getfixturevalue("postgres_server")
        server.create("chat_deploy")
        yield {"CHAT_DATABASE": server.address("chat_deploy")}
        server.drop("chat_deploy")
    else:
        node, vhost = request.getfixturevalue("rabbit_node"), new_id()
        yield {"POSTROOM_BROKER": node.add_vhost(vhost)}
        node.delete_vhost(vhost)


@contextmanager
def second_live_server(folder: Path, broker: dict[str, str]) -> Iterator[int]:
    """Runs another live server for the chat whose data is in ``folder``, and yields its port."""
    (port,) = free_ports(1)
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("DJANGO_", "POSTROOM_"))}
    command = [sys.executable, "manage.py", "postroom", "live", "--listen", str(port)]
    with subprocess.Popen(command, cwd=CHAT, env=inherited | broker | {"CHAT_DIR": str(folder)}) as process:
        try:
            eventually(lambda: is_listening(port), timeout=STARTUP_TIMEOUT)
            yield port
        finally:
            process.terminate()
            assert process.wait(TIMEOUT) == 0


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def watch_people(page: Page, url: str) -> Page:
    people = page.context.new_page()
    people.add_init_script(RECORDS_WHO_LEAVES)
    people.goto(f"{url}t/babbage/people/")
    return people


def expect_only_ada_offline(people: Page) -> None:
    online = [re.compile("Dana Demo"), re.compile("Grace Hopper")]
    expect(people.locator(".members [data-online]")).to_have_text(online, timeout=STARTUP_TIMEOUT * 1000)


def test_two_live_servers_carry_a_conversation_and_one_can_stop(
    broker: dict[str, str], start: Callable[..., Run], browser: Browser, tmp_path: Path
) -> None:
    run = start("--port", str(free_ports(1)[0]), "--keep", str(tmp_path / "data"), **broker)
    dana = sign_in(browser, run.url, "demo@example.com")
    with second_live_server(tmp_path / "data", broker) as port:
        grace, ada = (browser.new_context().new_page() for _ in range(2))
        for page, name in ((grace, "grace"), (ada, "ada")):
            page.add_init_script(USES_PORT % port)
            sign_in_on(page, run.url, f"{name}@example.com")
        people = watch_people(dana, run.url)
        expect(people.locator(".members [data-online]")).to_have_count(3)
        eventually(lambda: dana.request.get(f"http://127.0.0.1:{port}/live/health").json()["clients"] == 2)
        for author, text in ((dana, "from the first server"), (grace, "from the second server")):
            say(author, text)
            for page in (dana, grace, ada):
                expect(page.locator(".message").last).to_have_text(text)
    ada.context.close()
    say(dana, "during the deploy")
    expect(grace.locator(".message").last).to_have_text("during the deploy")
    expect_only_ada_offline(people)
    assert len(people.evaluate("left")) == 1, "Grace was never shown as offline"
    dana.context.close()
    grace.context.close()


@pytest.mark.parametrize("live_port", ["free", "taken"])
def test_after_a_restart_tabs_reconnect_and_who_has_left_is_offline(
    start: Callable[..., Run], browser: Browser, tmp_path: Path, live_port: str
) -> None:
    options = ("--port", str(free_ports(1)[0]), "--keep", str(tmp_path / "data"))
    run = start(*options)
    dana, grace, ada = (sign_in(browser, run.url, f"{name}@example.com") for name in ("demo", "grace", "ada"))
    people = watch_people(dana, run.url)
    expect(people.locator(".members [data-online]")).to_have_count(3)
    port_file = tmp_path / "data" / "live_port"
    old_port = port_file.read_text()
    run.end()
    ada.context.close()
    with socket.socket() as other_program:
        if live_port == "taken":
            other_program.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            other_program.bind(("127.0.0.1", int(old_port)))
            other_program.listen()
        start(*options)
    assert (port_file.read_text() == old_port) == (live_port == "free")
    say(dana, "after the restart")
    expect(grace.locator(".message").last).to_have_text("after the restart", timeout=STARTUP_TIMEOUT * 1000)
    expect_only_ada_offline(people)
    dana.context.close()
    grace.context.close()


def test_a_draft_is_not_sent_as_the_next_user(start: Callable[..., Run], browser: Browser) -> None:
    run = start("--port", str(free_ports(1)[0]))
    ada = sign_in(browser, run.url, "ada@example.com")
    ada.fill("#text", "a draft")
    other_tab = ada.context.new_page()
    other_tab.goto(ada.url)
    other_tab.click("text=Sign out")
    with ada.expect_response(lambda response: "postroom-live-token" in response.url and response.ok, timeout=60_000):
        sign_in_on(other_tab, run.url, "grace@example.com")
    ada.press("#text", "Enter")
    expect(ada.get_by_text("Ada Lovelace is signed out.")).to_be_visible()
    expect(ada.locator("#text")).to_have_value("a draft")

    # Ordinary forms are refused too, because a sign-in changes the CSRF token.
    send_form = (
        "form => fetch(form.action, { method: 'POST', body: new FormData(form) }).then(({ status }) => status)"
    )
    assert ada.locator(".composer").evaluate(send_form) == 403

    other_tab.click("text=Sign out")
    sign_in_on(other_tab, run.url, "ada@example.com")
    expect(ada.locator(".offline")).to_be_hidden()
    ada.press("#text", "Enter")
    expect(other_tab.locator(".group", has_text="a draft").locator("h3")).to_have_text(["Ada Lovelace"])
    ada.context.close()
