"""``postroom check live``: what it says of a live server that works, that is away, and that has lost the broker."""

import os
import threading
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from testbed.rabbit import free_ports
from tests import forked
from tests.live.conftest import Server


def check(*places: object) -> tuple[int, str]:
    run = forked.run(["-m", "postroom", "check", "live", *map(str, places)], Path.cwd(), os.environ)
    return run.returncode, run.stdout + run.stderr


class WithoutBroker(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        body = b'{"clients": 3, "position": "1-0", "too_slow": 0}'
        self.send_response(503)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


@pytest.mark.medium
def test_the_check_reports_a_running_and_a_missing_live_server(start: Callable[..., Server]) -> None:
    server = start()
    assert check(server.port) == (
        0,
        f"POSTROOM LIVE OK - 0 clients | '127.0.0.1:{server.port} clients'=0\n"
        f"OK: live server 127.0.0.1:{server.port}: 0 clients [fine]\n",
    )
    (nowhere,) = free_ports(1)
    status, text = check(server.port, f"localhost:{nowhere}")
    assert status == 2
    assert f"live server localhost:{nowhere}: No live server (postroom live) answers" in text
    assert "[no-live-server]; next: postroom live" in text
    deaf = HTTPServer(("127.0.0.1", 0), WithoutBroker)
    threading.Thread(target=deaf.serve_forever, daemon=True).start()
    try:
        status, text = check(deaf.server_port)
    finally:
        deaf.shutdown()
        deaf.server_close()
    assert status == 2
    assert "lost its connection to the broker. Open pages do not update until it reconnects. [no-broker]" in text
    assert "which live server? give a port" in check("nonsense")[1]


def test_the_check_passes_for_an_application_without_live_events() -> None:
    assert check("--app", "json") == (
        0,
        "POSTROOM LIVE OK - not used\n"
        "OK: live events: Live events are not used, because the setting live_secret is missing. [fine]\n",
    )
