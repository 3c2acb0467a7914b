"""Writes an alert as text, and as JSON for webhooks."""

import re
import socket
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

from msgspec import Struct

from postroom.base.formatting import describe_duration, truncate
from postroom.base.policy.error_groups import without_bury_prefix
from postroom.base.settings import DJANGO
from postroom.base.text.printable import safe
from postroom.base.text.shell import shell_command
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
        """Returns one line that names the first problem and counts the others."""
        if self.alerts:
            titles = [f"{alert.problem.subject}: {alert.problem.state.value}" for alert in self.alerts]
        elif self.resolved:
            titles = [f"resolved: {incident.subject}: {incident.state}" for incident in self.resolved.values()]
        else:
            titles = ["test alert"]
        subject = safe(f"Postroom: {titles[0]}")
        if len(titles) > 1:
            subject += f" and {len(titles) - 1} more"
        return subject

    def text(self, max_length: int = MAX_LENGTH, max_lines: int = MAX_LINES) -> str:
        """Returns the body as plain text, with descriptions of at most ``max_length`` characters."""
        if not self.alerts and not self.resolved:
            url = self._page_url("") or ""
            return f"This is a test, and needs no action. {_describe_command_location()}.\n{url}".rstrip()
        problem_lines = [_format_problem(self._serialize_alert(alert), max_length) for alert in self.alerts]
        resolved_lines = [
            f"Resolved: {entry['queue']}: {truncate(entry['what'], max_length)} [{entry['state']}]"
            for entry in self._serialize_resolved()
        ]
        lines = _limit_lines(problem_lines, max_lines) + _limit_lines(resolved_lines, max_lines)
        if self.alerts:
            help_topic = self.alerts[0].problem.state.value
            lines.append(
                f"{_describe_command_location()}. For advice, run {shell_command(t'postroom help {help_topic}')}"
            )
        return "\n".join(lines)

    def json(self) -> dict[str, Any]:
        return {
            "text": self._fit_text(_escape_for_chat, MAX_CHAT_LENGTH),
            "problems": [self._serialize_alert(alert) for alert in self.alerts],
            "resolved": self._serialize_resolved(),
        }

    def json_for_discord(self) -> dict[str, Any]:
        return {"content": self._fit_text(_escape_for_discord, MAX_DISCORD_LENGTH), "allowed_mentions": {"parse": []}}

    def _fit_text(self, escape: Callable[[str], str], limit: int) -> str:
        """Returns the escaped subject and text in at most ``limit`` UTF-16 code units. It shortens the descriptions
        before it leaves out problems."""
        shorter_descriptions = [(length, MAX_LINES) for length in (MAX_LENGTH, 800, 400, 200)]
        fewer_problems = [(100, lines) for lines in range(MAX_LINES, 0, -1)]
        for max_length, max_lines in [*shorter_descriptions, *fewer_problems]:
            text = escape(f"{self.subject()}\n{self.text(max_length, max_lines)}")
            if len(text.encode("utf-16-le", "replace")) <= 2 * limit:
                return text
        return text[: limit // 2]

    def _serialize_alert(self, alert: Alert) -> dict[str, Any]:
        problem = alert.problem
        description = alert.problem.sentence()
        if alert.reason is AlertReason.NEW_ERROR:
            description += f" | New: {' | '.join(map(without_bury_prefix, alert.errors))}"
        elif other_errors := [error for error in alert.errors if error != problem.error]:
            description += f" | Also: {' | '.join(map(without_bury_prefix, other_errors))}"
        return {
            "queue": safe(problem.subject),
            "state": problem.state.value,
            "what": truncate(safe(description), MAX_LENGTH),
            "key": problem.key,
            "level": problem.level.name.lower(),
            "reason": alert.reason.value,
            "error": safe(problem.error),
            "common": {name: safe(value) for name, value in problem.common},
            "count": problem.count,
            "next": safe(problem.remedy),
            "url": self._page_url(problem.path),
        }

    def _serialize_resolved(self) -> list[dict[str, Any]]:
        entries = []
        for key, incident in self.resolved.items():
            age = max(0.0, time.time() - incident.since)
            description = f"The problem is over. It began {describe_duration(age)} ago."
            if incident.undelivered_text:
                sentence = truncate(safe(incident.undelivered_text), MAX_LENGTH)
                description += f" Its alert could not be delivered, and said: {sentence}"
            subject = safe(incident.subject)
            url = self._page_url(incident.path)
            entries.append({"queue": subject, "state": incident.state, "what": description, "key": key, "url": url})
        return entries

    def _page_url(self, path: str) -> str | None:
        if self.dashboard_url is None:
            return None
        return f"{self.dashboard_url.rstrip('/')}/{path}"


def _format_problem(entry: dict[str, Any], max_length: int) -> str:
    text = f"{entry['queue']}: {_truncate_middle(entry['what'], max_length)} [{entry['state']}]"
    if entry["reason"] != AlertReason.NEW:
        text += f" ({entry['reason']})"
    if entry["next"]:
        text += f"\n  Next step: {entry['next']}"
    if entry["url"]:
        text += f"\n  {entry['url']}"
    return text


def _truncate_middle(description: str, max_length: int) -> str:
    """Shortens a description. Its end stays, because that has the names of the jobs and the advice."""
    if len(description) <= max_length:
        return description
    separator = " … "
    tail_length = max_length // 2
    head_length = max_length - tail_length - len(separator)
    return description[:head_length] + separator + description[-tail_length:]


def _limit_lines(lines: list[str], max_lines: int) -> list[str]:
    if len(lines) <= max_lines:
        return lines
    return [*lines[:max_lines], f"… and {len(lines) - max_lines:,} more"]


def _escape_for_discord(text: str) -> str:
    """Escapes Markdown except in URLs, and interrupts mentions and links with a zero-width space."""
    escaped = re.sub(r"(https?://[\w./:?&=%~-]+)|[\\*_~`|<]", lambda match: match[1] or f"\\{match[0]}", text)
    return _CHAT_SYNTAX.sub("\\g<0>\u200b", escaped)


def _escape_for_chat(text: str) -> str:
    """Escapes Slack's control characters, and interrupts mentions and links with a zero-width space."""
    escaped = text.replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;")
    return _CHAT_SYNTAX.sub("\\g<0>\u200b", escaped)


def _describe_command_location() -> str:
    """Returns a sentence that tells the reader of an alert where and how to run the commands."""
    app = runtime.current().configuration.app()
    if app == DJANGO:
        invocation = ", as manage.py postroom"
    elif app:
        invocation = f", with {shell_command(t'--app {app}')}"
    else:
        invocation = ""
    try:
        folder = f" in {Path.cwd()}"
    except OSError:  # a deploy has deleted it
        folder = ""
    return safe(f"Run commands on {socket.gethostname()}{folder}{invocation}")
