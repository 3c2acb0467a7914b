"""Runs ``postroom dashboard`` on a broker that has something to show on each page."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, BrowserContext, Page

from testbed.rabbit import free_ports
from testbed.waiting import TIMEOUT
from tests.core.consumer.stage import Stage
from tests.operate.events.sample_flows import write_flows

APP = ("--app", "tests.apps.shapes")


class Dashboard:
    """A running ``postroom dashboard``. ``login_url`` has its token, and ``url`` does not."""

    def __init__(self, stage: Stage, *flags: str, host: str = "127.0.0.1") -> None:
        (port,) = free_ports(1)
        self.url = f"http://{host}:{port}/"
        self.process = stage.fork("-m", "postroom", "dashboard", *flags, "--listen", f"{host}:{port}")
        stage.until(lambda: "token=" in stage.log(self.process))
        self.login_url = stage.log(self.process).strip()


@pytest.fixture(scope="module")
def stage(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stage]:
    """Provides a stage with flows, two dead letters, and events that hang, report progress and wait."""
    folder: Path = tmp_path_factory.mktemp("stage")
    stage = Stage(folder, f"sqlite:///{folder}/postroom.db")
    stage.publish("other", {"do": "bury", "n": 1}, {"do": "bury", "n": 2})
    stage.publish("unhurried", {"do": "swallow"})
    stage.publish("threads", {"do": "report"})
    stage.publish("plain", {"n": "waits"})
    write_flows(stage.broker)
    queues = ["--queue", "other", "--queue", "unhurried", "--queue", "threads"]
    stage.consumer(*queues, "--kill-after", "3600")  # the event hangs as long as these tests run
    stage.until(lambda: len(stage.dead("other")) == 2)
    yield stage
    stage.end()


@pytest.fixture(scope="module")
def dashboard(stage: Stage) -> Dashboard:
    return Dashboard(stage, *APP)


@pytest.fixture
def page(browser: Browser, dashboard: Dashboard) -> Iterator[Page]:
    context: BrowserContext = browser.new_context()
    context.set_default_timeout(TIMEOUT * 1000)
    page = context.new_page()
    page.goto(dashboard.login_url)
    yield page
    context.close()
