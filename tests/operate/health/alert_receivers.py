"""A webhook that receives alerts, and sample alerts."""

import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

import pytest

from postroom.base.policy.checks import CheckState, Level
from postroom.base.problem import Problem
from postroom.operate.health.alert_incidents import Alert
from postroom.operate.health.alert_messages import AlertMessage
from testbed.waiting import TIMEOUT

# Runs the command line with shorter intervals between alert checks.
FAST_ALERTS_SCRIPT = """
import os, sys
from postroom.cli.main import main
from postroom.operate.health import alerts
alerts.CHECK_INTERVAL, alerts.ELECTION_DELAY = 0.2, 1.0
alerts.LEASE = float(os.environ.get("LEASE", 60))
sys.exit(main())
"""


class Webhook:
    """An HTTP server that records the alerts it receives. While ``is_down`` is true, it answers with an error, and
    only once ``answers`` is set."""

    def __init__(self) -> None:
        self.problems: list[tuple[str, str]] = []
        self.bodies: list[dict[str, Any]] = []
        self.refused = 0
        self.is_down = False
        self.answers = threading.Event()
        self.answers.set()
        receiver = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                body: dict[str, Any] = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                is_down = receiver.is_down  # A test may change it as soon as ``refused`` has grown.
                if is_down:
                    receiver.refused += 1
                    receiver.answers.wait(TIMEOUT)
                else:
                    receiver.bodies.append(body)
                    receiver.problems += [(entry["queue"], entry["state"]) for entry in body["problems"]]
                self.send_response(500 if is_down else 200)
                self.end_headers()

            def log_message(self, *_: object) -> None:
                """Suppresses the access log."""

        self.server = HTTPServer(("127.0.0.1", 0), Handler)
        threading.Thread(target=self.server.serve_forever, daemon=True).start()
        self.address = f"http://127.0.0.1:{self.server.server_port}/secret"

    def resolved(self) -> list[tuple[str, str]]:
        """Returns the queue and the state of each problem that was reported as resolved."""
        return [(entry["queue"], entry["state"]) for body in self.bodies for entry in body["resolved"]]


@pytest.fixture
def webhook() -> Iterator[Webhook]:
    receiver = Webhook()
    yield receiver
    receiver.server.shutdown()
    receiver.server.server_close()


STUCK = Problem(Level.CRITICAL, CheckState.STUCK, "q", "nothing finishes", queue="q")
DEAD = Problem(Level.WARNING, CheckState.DEAD_LETTERS, "q", "dead letters", queue="q", error="KeyError", count=1)
MESSAGE = AlertMessage([Alert(STUCK), Alert(DEAD)])
