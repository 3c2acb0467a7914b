"""Writes an alert, and delivers it to a webhook or a mail server."""

import base64
import json
import re
import socket
import ssl
import time
from collections.abc import Sequence
from email.message import EmailMessage
from email.utils import formatdate
from pathlib import Path
from smtplib import SMTP, SMTP_SSL
from typing import Any, Final
from urllib.parse import SplitResult, unquote, urlsplit
from urllib.request import Request, urlopen

from msgspec import Struct

from postroom.base.formatting import clipped, span
from postroom.base.settings import DJANGO
from postroom.base.text.printable import safe
from postroom.core.runtime import runtime

from .alert_incidents import Alert, Incident, Reason

TIMEOUT: Final = 10.0
"""Seconds that the mail server or the webhook may take for each step."""
MAX_LINES: Final = 20
"""The number of problems in the text, and of resolved ones. The JSON has all of them."""
MAX_LENGTH: Final = 1500
"""The number of characters of a problem's description."""

_CHAT_SYNTAX: Final = re.compile(r"(?<![A-Za-z0-9])@(?=\w)|\](?=\()")
"""Matches what Mattermost and others read as a mention or as a link with a text."""


class AlertMessage(Struct):
    """What people are told after one check. ``resolved`` has the incidents by their keys."""

    alerts: Sequence[Alert]
    resolved: dict[str, Incident] = {}
    dashboard_url: str | None = None

    def subject(self) -> str:
        titles = [f"{each.problem.subject}: {each.problem.state.value}" for each in self.alerts]
        titles = titles or [f"resolved: {each.subject}: {each.state}" for each in self.resolved.values()]
        return safe(f"Postroom: {titles[0]}") + (f" and {len(titles) - 1} more" if len(titles) > 1 else "")

    def text(self) -> str:
        problems = [
            f"{each['queue']}: {each['what']} [{each['state']}]"
            + ("" if each["reason"] == Reason.NEW else f" ({each['reason']})")
            + (f"; next: {each['next']}" if each["next"] else "")
            + (f"\n  {each['url']}" if each["url"] else "")
            for each in map(self._problem, self.alerts)
        ]
        resolved = [f"Resolved: {each['queue']}: {each['what']} [{each['state']}]" for each in self._resolved()]
        lines = [*_shortened(problems), *_shortened(resolved)]
        if self.alerts:
            lines.append(f"{_where()}. postroom help {self.alerts[0].problem.state.value} says what to do.")
        return "\n".join(lines)

    def json(self) -> dict[str, Any]:
        return {
            "text": _for_chat(f"{self.subject()}\n{self.text()}"),
            "problems": [self._problem(each) for each in self.alerts],
            "resolved": self._resolved(),
        }

    def _problem(self, alert: Alert) -> dict[str, Any]:
        problem, what = alert.problem, alert.problem.sentence()
        if alert.reason is Reason.NEW_ERROR:
            what += f"; new: {' | '.join(alert.errors)}"
        elif others := [error for error in alert.errors if error != problem.error]:
            what += f"; also: {' | '.join(others)}"
        return {
            "queue": safe(problem.subject),
            "state": problem.state.value,
            "what": clipped(safe(what), MAX_LENGTH),
            "key": problem.key,
            "level": problem.level.name.lower(),
            "reason": alert.reason.value,
            "error": safe(problem.error),
            "count": problem.count,
            "next": safe(problem.remedy),
            "url": self._url(problem.path),
        }

    def _resolved(self) -> list[dict[str, Any]]:
        entries = []
        for key, each in self.resolved.items():
            what = f"the problem is over; it had begun {span(max(0.0, time.time() - each.since))} ago"
            if each.undelivered:
                what += f", when no alert could be delivered: {clipped(safe(each.undelivered), MAX_LENGTH)}"
            subject, url = safe(each.subject), self._url(each.path)
            entries.append({"queue": subject, "state": each.state, "what": what, "key": key, "url": url})
        return entries

    def _url(self, path: str) -> str | None:
        return None if self.dashboard_url is None else f"{self.dashboard_url.rstrip('/')}/{path}"


def send(url: str, message: AlertMessage) -> None:
    """Sends a mail, or calls the webhook with JSON. Raises OSError, HTTPException or ValueError."""
    parts = urlsplit(url)
    if parts.scheme not in ("http", "https"):
        _send_mail(parts, message)
        return
    body = json.dumps(message.json()).encode()
    login, _, host = parts.netloc.rpartition("@")
    url = url.replace(parts.netloc, host, 1)
    request = Request(url, body, {"Content-Type": "application/json"})  # noqa: S310 - the settings allow no others
    if login:
        credentials = f"{unquote(parts.username or '')}:{unquote(parts.password or '')}"
        request.add_unredirected_header("Authorization", f"Basic {base64.b64encode(credentials.encode()).decode()}")
    urlopen(request, timeout=TIMEOUT).close()  # noqa: S310


def _send_mail(parts: SplitResult, message: AlertMessage) -> None:
    mail = EmailMessage()
    # The email package would decode an encoded word, which can contain a line break.
    mail["Subject"] = message.subject().replace("=?", "= ?")
    mail["To"], mail["From"], mail["Date"] = parts.path[1:], parts.path[1:], formatdate()
    mail.set_content(message.text())
    host, port = parts.hostname or "", parts.port or 0
    verified = ssl.create_default_context()
    with (
        SMTP_SSL(host, port, timeout=TIMEOUT, context=verified)
        if parts.scheme == "smtps"
        else SMTP(host, port, timeout=TIMEOUT)
    ) as server:
        server.ehlo()
        if parts.scheme == "smtp" and server.has_extn("starttls"):
            # A local mail server often has a certificate that nobody has signed. That matters only for a password.
            server.starttls(context=verified if parts.username else None)
        if parts.username:
            server.login(unquote(parts.username), unquote(parts.password or ""))
        server.send_message(mail)


def _shortened(lines: list[str]) -> list[str]:
    rest = len(lines) - MAX_LINES
    return lines if rest <= 0 else [*lines[:MAX_LINES], f"… and {rest:,} more"]


def _for_chat(text: str) -> str:
    """Escapes Slack's control characters, and interrupts mentions and links with a zero-width space."""
    escaped = text.replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;")
    return _CHAT_SYNTAX.sub("\\g<0>\u200b", escaped)


def _where() -> str:
    """Returns a sentence that tells the reader of an alert where and how to run the commands."""
    app = runtime.current().configuration.app()
    how = ", as manage.py postroom" if app == DJANGO else f", with --app {app}" if app else ""
    try:
        folder = f" in {Path.cwd()}"
    except OSError:  # a deploy has deleted it
        folder = ""
    return safe(f"Type commands on {socket.gethostname()}{folder}{how}")
