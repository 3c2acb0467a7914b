"""The command ``postroom dashboard``. Its pages are tested in ``tests/django/dashboard``."""

import socket
import urllib.error
import urllib.request

import pytest
from playwright.sync_api import Page

from testbed.waiting import TIMEOUT
from tests.core.consumer.stage import Stage
from tests.django.dashboard.server import APP, Dashboard, dashboard, page, stage

__all__ = ["dashboard", "page", "stage"]


def _ipv6() -> str:
    """The address of this machine, if it has one."""
    try:
        with socket.create_server(("::1", 0), family=socket.AF_INET6):
            return "[::1]"
    except OSError:
        return "127.0.0.1"


@pytest.mark.slow
def test_only_the_token_opens_the_dashboard(dashboard: Dashboard) -> None:
    for address in ("", "dead/", "?token=", "?token=wrong", "?token=%C3%A9"):
        with pytest.raises(urllib.error.HTTPError, match="403"):
            urllib.request.urlopen(dashboard.url + address, timeout=TIMEOUT)
    with pytest.raises(urllib.error.HTTPError, match="403"):
        urllib.request.urlopen(dashboard.url + "dead/other/1/", b"drop=all", timeout=TIMEOUT)


@pytest.mark.medium
@pytest.mark.parametrize("flags", [APP, ()], ids=["of an application", "of a broker"])
def test_the_suggested_commands_can_be_pasted(stage: Stage, flags: tuple[str, ...]) -> None:
    opener = urllib.request.build_opener(urllib.request.HTTPCookieProcessor())
    shown = Dashboard(stage, *flags, host=_ipv6())
    assert shown.login_url.startswith(shown.url)
    opener.open(shown.login_url, timeout=TIMEOUT).close()
    with opener.open(f"{shown.url}queue/plain/", timeout=TIMEOUT) as answer:
        command = " ".join(["postroom worker plain", *flags])
        assert f"<code>{command}</code>" in answer.read().decode()
    assert stage.stop(shown.process) == 0


def test_the_server_stops_while_a_page_is_open(stage: Stage, page: Page) -> None:
    own = Dashboard(stage, *APP)
    page.goto(own.login_url)
    assert stage.stop(own.process) == 0
