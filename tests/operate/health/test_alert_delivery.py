"""Only an alert that its receiver has accepted counts as delivered."""

import json
import smtplib
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from msgspec.structs import replace

from postroom.core.runtime.runtime import settings
from postroom.errors import SettingsError
from postroom.operate.health.alert_delivery import send
from postroom.operate.health.alert_incidents import Alert
from postroom.operate.health.alert_messages import AlertMessage
from testbed.smtp import MailServer
from tests.operate.health.alert_receivers import DEAD, MESSAGE

DISCORD = f"/api/webhooks/{'1' * 19}/{'t' * 68}"


@contextmanager
def receiver(status=200, body="ok"):
    """Yields the URL of a webhook, and a list of its requests as paths, headers and payloads."""
    requests = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            payload = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            requests.append((self.path, self.headers, payload))
            self.send_response(status)
            self.send_header("Location", "/")
            self.end_headers()
            self.wfile.write(body.encode())

        def do_GET(self):
            self.send_response(200)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}", requests
        finally:
            server.shutdown()


@pytest.mark.parametrize(
    ("status", "body", "accepted", "answer"),
    [
        (200, "ok", True, "200 OK: ok"),
        (204, "", True, "204 No Content"),
        (302, "", False, "a redirect"),
        (307, "", False, "a redirect"),
        (404, "Cannot\nPOST /hunter2", False, "Cannot POST /***"),
        (200, '{"ok":false,"error":"not_authed"}', False, "not_authed"),
        (200, '{"error": {"code": "not_authed"}, "ok": false}', False, "not_authed"),
        (200, '{"check": {"ok": false}, "ok": true}', True, "200 OK"),
        (200, "[]", True, "200 OK"),
        pytest.param(200, '{"id": 1, "ok": false, "error": "' + "x" * 5000 + '"}', False, "xxx", id="truncated"),
    ],
)
def test_the_status_and_body_of_a_response_decide_whether_an_alert_is_accepted(status, body, accepted, answer):
    with receiver(status, body) as (url, requests):
        receipt = send(f"{url}/hunter2", MESSAGE)
    assert receipt.accepted is accepted
    assert answer in receipt.answer
    ((_, headers, _),) = requests
    assert headers["User-Agent"].startswith("Postroom/")


@pytest.mark.parametrize(("suffix", "count", "last"), [("", 5, "q4:"), ("/slack", 40, " more\nRun commands")])
def test_discord_gets_a_short_message_without_mentions(suffix, count, last):
    error = "@everyone <@&1> [a](b) __init__ " + "\N{FIRE}" * 900
    alerts = [Alert(replace(DEAD, subject=f"q{n}", queue="a_b", error=error)) for n in range(count)]
    with receiver() as (url, requests):
        send(f"{url}{DISCORD}{suffix}?thread_id=7", AlertMessage(alerts, {}, "https://example.com"))
    ((path, _, payload),) = requests
    assert path == f"{DISCORD}?thread_id=7&wait=true"
    assert payload["allowed_mentions"] == {"parse": []}
    assert len(payload["content"].encode("utf-16-le")) <= 2 * 2000
    for syntax in ("@everyone", " <@", "](", "__"):
        assert syntax not in payload["content"]
    assert last in payload["content"]
    assert "https://example.com/dead/?queue=a_b" in payload["content"]


@pytest.mark.parametrize(
    ("login", "query", "sender"),
    [
        ("", "", "ops@example.com"),
        ("apikey:hunter2@", "", "ops@example.com"),
        ("app@shop.example:hunter2@", "", "app@shop.example"),
        ("refused@shop.example:hunter2@", "", "ops@example.com"),
        ("app@shop.example:hunter2@", "?from=a+b@other.example", "a+b@other.example"),
    ],
)
def test_a_mail_is_sent_from_the_named_address_the_login_or_the_recipient(monkeypatch, login, query, sender):
    monkeypatch.setattr(smtplib.SMTP, "login", lambda *_: None)  # the server has no accounts
    with MailServer(lambda _, mail: "553 no" if "refused" in mail.mail_from else "") as server:
        monkeypatch.setenv("POSTROOM_ALERTS", f"smtp://{login}127.0.0.1:{server.port}/ops@example.com{query}")
        receipt = send(settings().alerts, AlertMessage([Alert(replace(DEAD, error="Größe"))]))
    assert receipt.answer == "the mail server answered 250 OK"
    (mail,) = server.received
    assert mail.sender == mail.header("From") == sender
    assert mail.header("Message-ID").endswith(f"@{sender.partition('@')[2]}>")
    assert mail.content.isascii()


def test_a_sender_must_be_an_address(monkeypatch):
    monkeypatch.setenv("POSTROOM_ALERTS", "smtp://localhost/ops@example.com?from=app")
    with pytest.raises(SettingsError, match="sender"):
        settings()


@pytest.mark.medium
@pytest.mark.parametrize("others", ["", ",ops@example.com"])
def test_a_refused_recipient_is_named(others):
    with MailServer(lambda _, mail: "550 unknown" if "gone@example.com" in mail.rcpt_tos else "") as server:
        receipt = send(f"smtp://127.0.0.1:{server.port}/gone@example.com{others}", MESSAGE)
    assert receipt.accepted == receipt.partial == bool(others)
    assert receipt.answer == "the mail server refused gone@example.com (550 unknown)"


@pytest.mark.medium
def test_the_doctor_sends_a_test_alert(local):
    assert "the setting alerts is missing" in local.command("doctor", "--test-alert").out
    for status, body, exit_status in ((200, "ok", 0), (404, "no_service", 1)):
        with receiver(status, body) as (url, requests):
            local.environment["POSTROOM_ALERTS"] = url
            result = local.command("doctor", "--test-alert")
        assert result.status == exit_status
        assert f": {body}\n" in result.out
        assert requests[0][2]["text"].startswith("Postroom: test alert\n")
