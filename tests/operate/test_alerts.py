"""People are told once when a queue stands still or gives events up, however many consumers run."""

import json
import ssl
import threading
from collections.abc import Iterator
from email import message_from_bytes
from email.policy import default
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest
import trustme

from postroom.errors import SettingsError
from postroom.operate.alerts import QUIET, Incident, compare, send_alert
from postroom.operate.run_checks import Status
from postroom.policy.checks import CheckState, Level
from postroom.runtime.runtime import settings
from testbed.smtp import MailServer
from testbed.waiting import PATIENCE
from tests.consumer.stage import ROOT, Stage

HASTY = """
import sys
from postroom.cli.main import main
from postroom.operate import alerts
alerts.EVERY = 0.3
sys.exit(main())
"""


class Webhook:
    """Keeps the problems that it is told. ``away``: it answers with an error, and only when ``answers`` is set."""

    def __init__(self) -> None:
        self.told: list[tuple[str, str]] = []
        self.refused = 0
        self.away = False
        self.answers = threading.Event()
        self.answers.set()
        its = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                said: dict[str, Any] = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                if its.away:
                    its.refused += 1
                    its.answers.wait(PATIENCE)
                else:
                    its.told += [(each["queue"], each["state"]) for each in said["problems"]]
                self.send_response(500 if its.away else 200)
                self.end_headers()

            def log_message(self, *_: object) -> None:
                """Not to stderr."""

        self.server = HTTPServer(("127.0.0.1", 0), Handler)
        threading.Thread(target=self.server.serve_forever, daemon=True).start()


@pytest.fixture
def webhook() -> Iterator[Webhook]:
    its = Webhook()
    yield its
    its.server.shutdown()
    its.server.server_close()


@pytest.fixture(params=["sqlite", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)])
def stage(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Stage]:
    url = f"sqlite:///{tmp_path}/postroom.db"
    if request.param == "rabbitmq":
        url = request.getfixturevalue("rabbit_node").add_vhost(tmp_path.name)
    its = Stage(tmp_path, url)
    yield its
    its.end()


def test_one_consumer_tells_it_once(stage: Stage, webhook: Webhook) -> None:
    """The application has other queues, which nobody consumes."""
    address = f"http://127.0.0.1:{webhook.server.server_port}/secret"
    webhook.away = True
    words = ("process_queue", "--app", "tests.apps.answers", "--queue", "asks")
    consumers = [stage.fork("-c", HASTY, *words, POSTROOM_ALERTS=address) for _ in range(2)]
    stage.until(lambda: webhook.refused)
    webhook.away = False
    stage.until(lambda: webhook.told)
    stage.publish("asks", b"no JSON")
    stage.until(lambda: ("asks", "dead-letters") in webhook.told)
    stage.publish("asks", b"no JSON")
    stage.until(lambda: len(stage.dead("asks")) == 2)
    seen = stage.broker.newest("alerts.stream").offset
    stage.until(lambda: stage.broker.newest("alerts.stream").offset > seen + 3)
    assert len(webhook.told) == len(set(webhook.told)), webhook.told
    assert [stage.stop(consumer) for consumer in consumers] == [0, 0]
    assert "nobody could be told" in stage.log()
    assert "secret" not in stage.log()


@pytest.mark.parametrize("stage", ["sqlite"], indirect=True)
def test_what_a_consumer_was_telling_when_it_was_killed(stage: Stage, webhook: Webhook) -> None:
    address = f"http://127.0.0.1:{webhook.server.server_port}/"
    words = ("-c", HASTY, "process_queue", "--app", "tests.apps.answers", "--queue", "asks")
    webhook.away = True
    webhook.answers.clear()
    first = stage.fork(*words, POSTROOM_ALERTS=address)
    stage.until(lambda: webhook.refused)
    first.kill()
    first.wait()
    webhook.away = False
    webhook.answers.set()
    stage.fork(*words, POSTROOM_ALERTS=address)
    stage.until(lambda: webhook.told)


BACKLOG = """
import time
from postroom import Queue, assign_queue

@assign_queue(Queue("patient", int), burst=(500, 1000), steady=(500, 1000))
def wait(number: int) -> None:
    time.sleep(0.1)

@assign_queue(Queue("urgent", int), burst=(0.1, 0.2), steady=(0.1, 0.2))
def hurry(number: int) -> None:
    time.sleep(0.1)
"""


@pytest.mark.parametrize("stage", ["sqlite"], indirect=True)
def test_the_bounds_of_each_queue_count(stage: Stage, webhook: Webhook) -> None:
    (stage.folder / "backlog.py").write_text(BACKLOG)
    address = f"http://127.0.0.1:{webhook.server.server_port}/"
    for queue in ("patient", "urgent"):
        stage.publish(queue, *range(1000))
    words = ("process_queue", "--app", "backlog", "--all")
    stage.fork("-c", HASTY, *words, POSTROOM_ALERTS=address, PYTHONPATH=f"{ROOT}/src:{ROOT}:{stage.folder}")
    stage.until(lambda: webhook.told)
    assert webhook.told == [("urgent", "backlog-burst")]


STILL = Status(Level.CRITICAL, CheckState.STUCK, "q", "")
DEAD = Status(Level.WARNING, CheckState.DEAD_LETTERS, "q", "")


def test_a_restart_is_no_incident_and_a_second_one_is_told_again() -> None:
    incidents: dict[str, Incident] = {}
    told = []
    for found in ([STILL], [], [STILL], [STILL], [STILL], [], [STILL], [STILL]):
        incidents, news = compare(incidents, found, {}, 0.0)
        told.append(len(news))
    assert told == [0, 0, 0, 1, 0, 0, 0, 1]


def test_more_dead_letters_are_told_after_a_quiet_hour() -> None:
    known = {"q dead": Incident(True, 3, 1000.0)}
    assert compare(known, [DEAD], {"q": 3}, 1000.0 + 2 * QUIET)[1] == []
    assert compare(known, [DEAD], {"q": 4}, 1000.0 + QUIET / 2)[1] == []
    assert compare(known, [DEAD], {"q": 4}, 1000.0 + 2 * QUIET)[1] == [DEAD]


def test_a_look_without_figures_changes_nothing() -> None:
    away = Status(Level.UNKNOWN, CheckState.NO_FIGURES, "q", "")
    known = {"q dead": Incident(True, 3, 1000.0), "q still": Incident(True, 0, 1000.0)}
    later = 1000.0 + 2 * QUIET
    incidents, news = compare(known, [away], {}, later)
    assert (incidents, news) == (known, [])
    assert compare(incidents, [DEAD, STILL], {"q": 3}, later)[1] == []


def test_it_can_be_a_mail() -> None:
    with MailServer() as server:
        send_alert(f"smtp://127.0.0.1:{server.port}/ops@example.com", [STILL, DEAD])
    (mail,) = server.received
    assert mail.recipients == ["ops@example.com"]
    assert mail.header("Subject") == "Postroom: q: stuck and 1 more"
    text = message_from_bytes(mail.content, policy=default).get_content()
    assert f" in {Path.cwd()}" in text
    assert "postroom help stuck says what to do" in text


def test_only_a_mail_server_with_a_valid_certificate_gets_the_password(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    authority = trustme.CA()
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(tls)
    with MailServer(tls=tls) as from_start, MailServer(starttls=tls) as later:
        for scheme, server in (("smtps", from_start), ("smtp", later)):
            with pytest.raises(ssl.SSLCertVerificationError):
                send_alert(f"{scheme}://ada:secret@127.0.0.1:{server.port}/ops@example.com", [STILL])
        send_alert(f"smtp://127.0.0.1:{later.port}/ops@example.com", [STILL])  # as a local mail server has it
        authority.cert_pem.write_to_path(tmp_path / "authority.pem")
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "authority.pem"))
        send_alert(f"smtps://127.0.0.1:{from_start.port}/ops@example.com", [STILL])
    assert (len(from_start.received), len(later.received)) == (1, 1)


@pytest.mark.parametrize("wrong", ["hunter2@example.com", "smtp://hunter2.example.com", "file:///etc/hunter2"])
def test_a_wrong_address_is_refused_and_not_quoted(monkeypatch: pytest.MonkeyPatch, wrong: str) -> None:
    monkeypatch.setenv("POSTROOM_ALERTS", wrong)
    with pytest.raises(SettingsError, match=r"alerts from environment .* must be a webhook") as refused:
        settings()
    assert wrong not in str(refused.value)
