"""The HTTP APIs of Postmark, Mailgun, SendGrid and Amazon SES, as far as Anymail needs them to send a mail."""

import json
import threading
from collections import deque
from email import message_from_bytes, policy
from email.utils import getaddresses
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qs

from msgspec import Struct

from testbed.waiting import STARTUP_TIMEOUT


class Reply(Struct, frozen=True):
    """An answer of the API. A ``body`` that is not a string is sent as JSON."""

    status: int
    body: Any = ""
    headers: dict[str, str] = {}


CUT = Reply(0)
"""The connection is closed without an answer."""


class MailApi:
    """Listens at ``url`` while it is used as a context manager. The path of a request says which provider it is for.

    A request gets the first of ``replies``, which is then removed, or else ``standing_reply``. If there is neither,
    the mail is accepted, and the list of its recipients is appended to ``accepted``. ``requests`` counts them all."""

    def __init__(self) -> None:
        self.replies: deque[Reply] = deque()
        self.standing_reply: Reply | None = None
        self.accepted: list[list[str]] = []
        self.requests = 0
        self._lock = threading.Lock()
        self._server = _Server(self)
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.01,), daemon=True)
        self.url = f"http://127.0.0.1:{self._server.server_port}/"

    def __enter__(self) -> MailApi:
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._server.shutdown()
        self._server.server_close()
        self._thread.join(STARTUP_TIMEOUT)

    def anymail_settings(self, key: str = "a-secret-key") -> dict[str, Any]:
        """Returns a value for the setting ``ANYMAIL`` that leads the four backends here."""
        credentials = {"aws_access_key_id": "id", "aws_secret_access_key": key, "region_name": "us-east-1"}
        return {
            "POSTMARK_API_URL": self.url,
            "POSTMARK_SERVER_TOKEN": key,
            "MAILGUN_API_URL": self.url,
            "MAILGUN_API_KEY": key,
            "SENDGRID_API_URL": self.url,
            "SENDGRID_API_KEY": key,
            "AMAZON_SES_CLIENT_PARAMS": {
                "endpoint_url": self.url,
                "config": {"retries": {"total_max_attempts": 1}},
                **credentials,
            },
        }

    def answer(self, path: str, content_type: str, body: bytes) -> Reply:
        with self._lock:
            self.requests += 1
            reply = self.replies.popleft() if self.replies else self.standing_reply
            if reply is None:
                recipients, reply = _accept(path, content_type, body)
                self.accepted.append(recipients)
            return reply


def _accept(path: str, content_type: str, body: bytes) -> tuple[list[str], Reply]:
    """Returns the recipients of a mail, and the reply with which its provider accepts it."""
    if path.endswith("/messages"):
        form = _parse_form(content_type, body)
        mailboxes = [mailbox for name in ("to", "cc", "bcc") for mailbox in form.get(name, [])]
        return _addresses(mailboxes), Reply(200, {"id": "<1@example.com>", "message": "Queued. Thank you."})
    mail = json.loads(body)
    if path.endswith("/mail/send"):
        lists = [
            personalization.get(name, [])
            for personalization in mail["personalizations"]
            for name in ("to", "cc", "bcc")
        ]
        return [mailbox["email"] for mailboxes in lists for mailbox in mailboxes], Reply(202)
    if path.endswith("/outbound-emails"):
        mailboxes = [mailbox for mailboxes in mail["Destination"].values() for mailbox in mailboxes]
        return _addresses(mailboxes), Reply(200, {"MessageId": "1"}, {"x-amzn-RequestId": "1"})
    mailboxes = [mail[name] for name in ("To", "Cc", "Bcc") if name in mail]
    to = {"To": mail["To"]} if "To" in mail else {}
    return _addresses(mailboxes), Reply(200, {"ErrorCode": 0, "Message": "OK", "MessageID": "1", **to})


def _parse_form(content_type: str, body: bytes) -> dict[str, list[str]]:
    if not content_type.startswith("multipart/"):
        return parse_qs(body.decode())
    form: dict[str, list[str]] = {}
    message: Any = message_from_bytes(f"Content-Type: {content_type}\r\n\r\n".encode() + body, policy=policy.HTTP)
    for part in message.iter_parts():
        name = part.get_param("name", header="Content-Disposition")
        form.setdefault(name, []).append(part.get_payload(decode=True).decode(errors="replace"))
    return form


def _addresses(mailboxes: list[str]) -> list[str]:
    return [address for _, address in getaddresses(mailboxes)]


class _Server(ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self, api: MailApi) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.api = api


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: _Server

    def do_POST(self) -> None:
        request = self.rfile.read(int(self.headers["Content-Length"]))
        reply = self.server.api.answer(self.path, self.headers.get("Content-Type", ""), request)
        if reply is CUT:
            self.close_connection = True
            return
        body = (reply.body if isinstance(reply.body, str) else json.dumps(reply.body)).encode()
        self.send_response(reply.status)
        for name, value in {"Content-Length": str(len(body)), **reply.headers}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *arguments: Any) -> None:
        pass
