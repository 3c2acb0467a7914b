"""Serves a test application's pages, and records the events that a browser receives there."""

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from playwright.sync_api import Page

from testbed.waiting import eventually
from tests.live.browser_waits import until

ROOT = Path(__file__).parents[2]
RECORD = """Object.assign(window, { got: [], states: [] });
document.addEventListener("live:event", ({ detail }) => got.push(detail));
document.addEventListener("live:state", ({ detail }) => states.push(detail));"""
CONNECTED = "states.at(-1) === 'connected'"


@contextmanager
def serving(port: int, *arguments: str, cwd: Path = ROOT, **environment: str) -> Iterator[None]:
    """Runs Python with these arguments during the block, which starts once the port accepts connections."""

    def is_listening_or_exited() -> bool:
        with socket.socket() as probe:
            return process.poll() is not None or probe.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen([sys.executable, *arguments], cwd=cwd, env=os.environ | environment) as process:
        try:
            eventually(is_listening_or_exited)
            assert process.poll() is None
            yield
        finally:
            process.kill()


def receives(page: Page, *events: str) -> None:
    """Waits for the last of the events, and asserts that the page has received exactly these."""
    until(page, "last => got.includes(last)", events[-1])
    assert page.evaluate("got") == list(events)
