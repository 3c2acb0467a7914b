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
from testbed.waiting import PATIENCE

HASTY = """
import os, sys
from postroom.cli.main import main
from postroom.operate.health import alerts
alerts.CHECK_INTERVAL, alerts.ELECTION_DELAY = 0.2, 1.0
alerts.LEASE = float(os.environ.get("LEASE", 60))
sys.exit(main())
"""


class Webhook:
    """Keeps the problems that it is told. ``away``: it answers with an error, and only when ``answers`` is set."""

    def __init__(self) -> None:
        self.problems: list[tuple[str, str]] = []
        self.bodies: list[dict[str, Any]] = []
        self.refused = 0
        self.away = False
        self.answers = threading.Event()
        self.answers.set()
        its = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                said: dict[str, Any] = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                if away := its.away:  # a test may change it as soon as ``refused`` has grown
                    its.refused += 1
                    its.answers.wait(PATIENCE)
                else:
                    its.bodies.append(said)
                    its.problems += [(each["queue"], each["state"]) for each in said["problems"]]
                self.send_response(500 if away else 200)
                self.end_headers()

            def log_message(self, *_: object) -> None:
                """Not to stderr."""

        self.server = HTTPServer(("127.0.0.1", 0), Handler)
        threading.Thread(target=self.server.serve_forever, daemon=True).start()
        self.address = f"http://127.0.0.1:{self.server.server_port}/secret"

    def resolved(self) -> list[tuple[str, str]]:
        return [(each["queue"], each["state"]) for body in self.bodies for each in body["resolved"]]


@pytest.fixture
def webhook() -> Iterator[Webhook]:
    its = Webhook()
    yield its
    its.server.shutdown()
    its.server.server_close()


STILL = Problem(Level.CRITICAL, CheckState.STUCK, "q", "nothing finishes", queue="q")
DEAD = Problem(Level.WARNING, CheckState.DEAD_LETTERS, "q", "dead letters", queue="q", error="KeyError", count=1)
MESSAGE = AlertMessage([Alert(STILL), Alert(DEAD)])
