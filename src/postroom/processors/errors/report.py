"""Converts a Sentry event into a report, which has only what the pages show, a limited size, and no secrets."""

import json
import re
import time
from collections.abc import Iterator
from itertools import islice
from typing import Any

import msgspec

from .kinds import has_fingerprint
from .queues import Frame, RaisedException, Report
from .redaction import known_secrets
from .secrets import MAX_SECRET_LENGTH, REMOVED, is_secret, without_literals, without_secrets
from .sensitive import MARKS, without_parameters
from .sentry_event import (
    Json,
    as_dict,
    as_list,
    dicts,
    exceptions_of,
    frames_of,
    is_in_app,
    level_of,
    message_of,
    tags_of,
    texts_in,
)
from .tokens import without_tokens

MAX_CHARACTERS, MAX_PUBLIC_CHARACTERS = 60_000, 20_000
"""The maximum size as JSON of a report, and of one sent with the public key. Text beyond it is dropped."""
MAX_EXCEPTIONS, MAX_FRAMES, MAX_VARIABLES = 5, 60, 20


def report_of(event: Json, limit: int = MAX_CHARACTERS) -> Report:
    """Converts a Sentry event into a report without secrets, of about ``limit`` characters at most."""
    request = as_dict(event.get("request"))
    url = _url(request)
    marks = as_dict(event.get(MARKS))
    sanitizer = _Sanitizer(known_secrets([url, event], texts_in(marks.get("values"))), limit)
    # These two come first, because the counts and the permissions need them even if the report is full.
    release = sanitizer.label(event.get("release"))
    queue = sanitizer.label(tags_of(event).get("queue"))
    user = as_dict(event.get("user"))
    ids = _debug_ids(event)
    # The last exception is converted first, because there may not be room for all.
    last_first = reversed(exceptions_of(event)[-MAX_EXCEPTIONS:])
    exceptions = [_exception(sanitizer, exception, ids) for exception in last_first]
    return Report(
        id=sanitizer.cut(event.get("event_id"), 36),
        at=time.time(),
        platform=sanitizer.cut(event.get("platform"), 30),
        message=sanitizer.cut(message_of(event), 2000),
        exceptions=exceptions[::-1],
        place=sanitizer.cut(_transaction(event), 200),
        release=release,
        environment=sanitizer.cut(event.get("environment"), 50),
        server=sanitizer.cut(event.get("server_name"), 100),
        url=sanitizer.cut(url, 500),
        user=sanitizer.cut(user.get("id"), 64),
        details=dict(islice(_details(sanitizer, event, request), 40)),
        before=[sanitizer.cut(line, 300) for line in _breadcrumbs(event)],
        has_fingerprint=has_fingerprint(event),
        level=level_of(event),
        queue=queue,
        is_filtered=MARKS in event,
    )


def _url(request: Json) -> str:
    url = str(request.get("url") or "")[:2000]
    query = request.get("query_string")
    if isinstance(query, str) and query and "?" not in url:
        return f"{url}?{query[:2000]}"
    return url


class _Sanitizer:
    """Removes secrets from the texts of one report, truncates each text, and limits their total size."""

    def __init__(self, secrets: list[str], left: int) -> None:
        self._secrets = secrets
        self._left = left

    def cut(self, value: Any, limit: int) -> str:
        """Returns a value as text without secrets, truncated to ``limit`` characters. Returns "" for None, or if the
        report is full."""
        if value is None or self._left <= 0:
            return ""
        text = value if isinstance(value, str) else _as_json(value)
        # Scan beyond the limit, because a secret may begin before the cut and end after it.
        text = without_secrets(text[: limit + 2 * MAX_SECRET_LENGTH], self._secrets)
        return self._take(without_tokens(text), limit)

    def label(self, value: Any) -> str:
        """Returns the name of a release or a queue, truncated to 100 characters. It is not searched for secrets,
        because a release is often a hash, which looks like a token in the paths that contain it."""
        return "" if value is None else self._take(str(value)[:101], 100)

    def code(self, line: Any) -> str:
        """Returns a line of source code without secret literals, truncated to 200 characters."""
        if self._left <= 0:
            return ""
        text = without_literals(str(line)[: 200 + 2 * MAX_SECRET_LENGTH], self._secrets)
        return self._take(without_tokens(text), 200)

    def named(self, name: str, value: Any, limit: int) -> str:
        """Returns the value as ``cut`` does, or ``REMOVED`` if its name marks it as a secret."""
        return REMOVED if is_secret(name) else self.cut(value, limit)

    def _take(self, text: str, limit: int) -> str:
        """Returns the text truncated to ``limit`` and to the remaining space, and deducts its size from that space.
        Characters that databases reject are replaced."""
        limit = min(limit, self._left)
        text = text.replace("\0", "\N{REPLACEMENT CHARACTER}").encode("utf-8", "replace").decode()  # for databases
        if len(text) > limit:
            text = text[: max(limit - 1, 0)] + "…" * (limit > 0)
        self._left -= len(msgspec.json.encode(text))
        return text

    def begin_frame(self) -> bool:
        """Reserves space for the field names and numbers of one more frame, and returns whether the frame fits."""
        self._left -= 150
        return self._left > 0


def _debug_ids(event: Json) -> dict[str, str]:
    images = dicts(as_dict(event.get("debug_meta")).get("images"))
    ids = ((str(image.get("code_file")), str(image.get("debug_id")).lower()) for image in images)
    return {file: debug_id for file, debug_id in ids if re.fullmatch(r"[0-9a-f-]{36}", debug_id)}


def _exception(sanitizer: _Sanitizer, exception: Json, debug_ids: dict[str, str]) -> RaisedException:
    """Converts one exception of a Sentry event. Of a very long traceback, only the two ends are kept."""
    kind = sanitizer.cut(exception.get("type"), 200)
    message = sanitizer.cut(exception.get("value"), 2000)
    frames = frames_of(exception)
    if len(frames) > MAX_FRAMES:  # probably infinite recursion, where the middle only repeats
        frames = frames[: MAX_FRAMES // 3] + frames[-2 * MAX_FRAMES // 3 :]
    innermost_first = [_frame(sanitizer, frame, debug_ids) for frame in reversed(frames) if sanitizer.begin_frame()]
    return RaisedException(kind, message, innermost_first[::-1])


def _frame(sanitizer: _Sanitizer, frame: Json, debug_ids: dict[str, str]) -> Frame:
    """Converts one stack frame of a Sentry event. Only the application's own frames keep source and variables."""
    in_app = is_in_app(frame)
    above = as_list(frame.get("pre_context"))[-5:]
    source = (
        [*above, frame["context_line"], *as_list(frame.get("post_context"))[:5]] if frame.get("context_line") else []
    )
    line = _number(frame.get("lineno"))
    address = str(frame.get("abs_path") or frame.get("filename"))
    return Frame(
        file=sanitizer.cut(frame.get("filename") or frame.get("abs_path") or frame.get("module"), 300),
        function=sanitizer.cut(frame.get("function"), 200),
        line=line,
        column=_number(frame.get("colno")),
        in_app=in_app,
        first=line - len(above),
        source=[sanitizer.code(source_line) for source_line in source] if in_app else [],
        variables={
            sanitizer.cut(name, 50): sanitizer.named(str(name), value, 200)
            for name, value in islice(as_dict(frame.get("vars")).items(), MAX_VARIABLES if in_app else 0)
        },
        debug_id=debug_ids.get(address, ""),
    )


def _details(sanitizer: _Sanitizer, event: Json, request: Json) -> Iterator[tuple[str, str]]:
    """Yields further context as (name, text) pairs: request data, the logger and its message, tags and extras."""
    headers = {str(name).lower(): value for name, value in as_dict(request.get("headers")).items()}
    plain = {
        "method": request.get("method"),
        "browser": headers.get("user-agent"),
        "logger": event.get("logger"),
        "log": message_of(event) if exceptions_of(event) else None,
        "form": without_parameters(request.get("data"), as_dict(event.get(MARKS)).get("parameters")),
    }
    for name, value in [*plain.items(), *tags_of(event).items(), *as_dict(event.get("extra")).items()]:
        if value not in (None, "", {}, []):
            yield sanitizer.cut(name, 50), sanitizer.named(str(name), value, 500)


def _breadcrumbs(event: Json) -> list[str]:
    crumbs = event.get("breadcrumbs")
    crumbs = as_list(crumbs.get("values") if isinstance(crumbs, dict) else crumbs)
    return [
        f"{crumb.get('category') or ''}: {crumb.get('message') or _as_json(crumb.get('data'))}"
        for crumb in dicts(crumbs)[-20:]
    ]


def _transaction(event: Json) -> Any:
    """Returns the name of the event's transaction, such as a route or a task.

    Returns None for a Python event that gives no source for the name: outside requests and tasks, version 3 of the
    Python SDK puts the latest SQL query there."""
    if event.get("platform") == "python" and not as_dict(event.get("transaction_info")).get("source"):
        return None
    return event.get("transaction")


def _number(value: Any) -> int:
    return value if type(value) is int and 0 <= value < 1 << 31 else 0


def _as_json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False, default=str)
