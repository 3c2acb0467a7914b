"""Writes an alert as text, and as JSON for webhooks."""

import re
import socket
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

from msgspec import Struct

from postroom.base.formatting import format_duration, truncate
from postroom.base.settings import DJANGO
from postroom.base.text.printable import safe
from postroom.core.runtime import runtime

from .alert_incidents import Alert, AlertReason, Incident

MAX_LINES: Final = 20
"""The number of problems in the text, and of resolved ones. The JSON has all of them."""
MAX_LENGTH: Final = 1500
"""The number of characters of a problem's description."""
MAX_CHAT_LENGTH: Final = 16_000
MAX_DISCORD_LENGTH: Final = 2000
"""The length of the whole text in UTF-16 code units. Discord refuses a longer message."""

_CHAT_SYNTAX: Final = re.compile(r"(?<![A-Za-z0-9])@(?=\w)|\](?=\()")
"""Matches what Mattermost and others read as a mention or as a link with a text."""


class AlertMessage(Struct):
    """What people are told after one check. ``resolved`` has the incidents by their keys. A message without
    any alert or incident is a test."""

    alerts: Sequence[Alert]
    resolved: dict[str, Incident] = {}
    dashboard_url: str | None = None

    def subject(self) -> str:
        titles = [f"{each.problem.subject}: {each.problem.state.value}" for each in self.alerts]
        titles = titles or [f"resolved: {each.subject}: {each.state}" for each in self.resolved.values()]
        titles = titles or ["test alert"]
        return safe(f"Postroom: {titles[0]}") + (f" and {len(titles) - 1} more" if len(titles) > 1 else "")

    def text(self, max_length: int = MAX_LENGTH, max_lines: int = MAX_LINES) -> str:
        if not self.alerts and not self.resolved:
            return f"This is a test, and needs no action. {_where()}.\n{self._url('') or ''}".rstrip()
        problems = [
            f"{each['queue']}: {_without_middle(each['what'], max_length)} [{each['state']}]"
            + ("" if each["reason"] == AlertReason.NEW else f" ({each['reason']})")
            + (f"; next: {each['next']}" if each["next"] else "")
            + (f"\n  {each['url']}" if each["url"] else "")
            for each in map(self._problem, self.alerts)
        ]
        resolved = [
            f"Resolved: {each['queue']}: {truncate(each['what'], max_length)} [{each['state']}]"
            for each in self._resolved()
        ]
        lines = [*_shortened(problems, max_lines), *_shortened(resolved, max_lines)]
        if self.alerts:
            lines.append(f"{_where()}. postroom help {self.alerts[0].problem.state.value} says what to do.")
        return "\n".join(lines)

    def json(self) -> dict[str, Any]:
        return {
            "text": self._fitted(_for_chat, MAX_CHAT_LENGTH),
            "problems": [self._problem(each) for each in self.alerts],
            "resolved": self._resolved(),
        }

    def json_for_discord(self) -> dict[str, Any]:
        return {"content": self._fitted(_for_discord, MAX_DISCORD_LENGTH), "allowed_mentions": {"parse": []}}

    def _fitted(self, escape: Callable[[str], str], limit: int) -> str:
        """Returns the escaped subject and text in at most ``limit`` UTF-16 code units. It shortens the descriptions
        before it leaves out problems."""
        shorter = [(length, MAX_LINES) for length in (MAX_LENGTH, 800, 400, 200)]
        fewer = [(100, lines) for lines in range(MAX_LINES, 0, -1)]
        for max_length, max_lines in [*shorter, *fewer]:
            text = escape(f"{self.subject()}\n{self.text(max_length, max_lines)}")
            if len(text.encode("utf-16-le", "replace")) <= 2 * limit:
                return text
        return text[: limit // 2]

    def _problem(self, alert: Alert) -> dict[str, Any]:
        problem, what = alert.problem, alert.problem.sentence()
        if alert.reason is AlertReason.NEW_ERROR:
            what += f"; new: {' | '.join(alert.errors)}"
        elif others := [error for error in alert.errors if error != problem.error]:
            what += f"; also: {' | '.join(others)}"
        return {
            "queue": safe(problem.subject),
            "state": problem.state.value,
            "what": truncate(safe(what), MAX_LENGTH),
            "key": problem.key,
            "level": problem.level.name.lower(),
            "reason": alert.reason.value,
            "error": safe(problem.error),
            "common": {name: safe(value) for name, value in problem.common},
            "count": problem.count,
            "next": safe(problem.remedy),
            "url": self._url(problem.path),
        }

    def _resolved(self) -> list[dict[str, Any]]:
        entries = []
        for key, each in self.resolved.items():
            what = f"the problem is over; it had begun {format_duration(max(0.0, time.time() - each.since))} ago"
            if each.undelivered:
                what += f", when no alert could be delivered: {truncate(safe(each.undelivered), MAX_LENGTH)}"
            subject, url = safe(each.subject), self._url(each.path)
            entries.append({"queue": subject, "state": each.state, "what": what, "key": key, "url": url})
        return entries

    def _url(self, path: str) -> str | None:
        return None if self.dashboard_url is None else f"{self.dashboard_url.rstrip('/')}/{path}"


def _without_middle(description: str, max_length: int) -> str:
    """Shortens a description. Its end stays, because that has the names of the jobs and the advice."""
    if len(description) <= max_length:
        return description
    tail = max_length // 2
    return f"{description[: max_length - tail - 3]} … {description[-tail:]}"


def _shortened(lines: list[str], max_lines: int) -> list[str]:
    rest = len(lines) - max_lines
    return lines if rest <= 0 else [*lines[:max_lines], f"… and {rest:,} more"]


def _for_discord(text: str) -> str:
    """Escapes Markdown except in URLs, and interrupts mentions and links with a zero-width space."""
    escaped = re.sub(r"(https?://[\w./:?&=%~-]+)|[\\*_~`|<]", lambda found: found[1] or f"\\{found[0]}", text)
    return _CHAT_SYNTAX.sub("\\g<0>\u200b", escaped)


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
