"""On the live page that the how-to builds, one browser shows what another writes."""

import os
import subprocess
import sys
from functools import partial
from pathlib import Path

from playwright.sync_api import Browser, expect

from testbed.rabbit import free_ports
from testbed.waiting import TIMEOUT, eventually, is_serving

from .pages import ROOT, steps
from .story import Story


def test_two_browsers_see_the_same_guest_book(tmp_path: Path, browser: Browser) -> None:
    Story(tmp_path).run(steps(ROOT / "docs" / "how-to" / "live-pages.md"))
    web, live = free_ports(2)
    with (tmp_path / "settings.log").open("w") as log:
        settings = tmp_path / "site_" / "settings.py"
        settings.write_text(settings.read_text().replace("runserver", f"runserver {web}"))
        environment = os.environ | {"POSTROOM_LIVE_URL": f":{live}/live/", "PYTHONPATH": "."}
        command = [sys.executable, "manage.py", "postroom", "run"]
        running = subprocess.Popen(command, cwd=tmp_path, env=environment, stdout=log, stderr=log)
    try:
        eventually(partial(is_serving, f"http://localhost:{web}/"))
        one, other = (browser.new_context().new_page() for _ in range(2))
        for page in (one, other):
            page.set_default_timeout(TIMEOUT * 1000)
            page.goto(f"http://localhost:{web}/")
        other.evaluate("document.title = 'not reloaded'")
        one.fill("[name=text]", "hello")
        one.click("button")
        expect(other.locator("#entries")).to_have_text("hello", timeout=TIMEOUT * 1000)
        assert other.title() == "not reloaded"
    finally:
        running.terminate()
        running.wait(TIMEOUT)
