"""Redacts the errors that release 0.10 has stored, and computes the kinds of errors as release 0.1 does.

Events carry that kind too, because the errors that 0.1 has stored have this kind as their key: see ``workers.py``."""

import re
from contextlib import suppress
from typing import Any

import msgspec
from django.db import router

from .kinds import digest, fingerprint_parts, innermost, kind_of_report
from .queues import Frame, Report
from .redaction import known_secrets, redacted, redacted_text
from .sentry_event import Json, as_dict, exceptions_of, frames_of

_WIDTHS = {"title": 200, "message": 500, "place": 300}


def redact_stored(apps: Any, schema: Any) -> None:
    """Removes from the stored errors the secrets that release 0.10 did not recognize."""
    kind_model = apps.get_model("postroom_errors", "ErrorKind")
    alias = schema.connection.alias
    if not router.allow_migrate_model(alias, kind_model):
        return
    kinds = kind_model.objects.using(alias)
    samples = apps.get_model("postroom_errors", "ErrorSample").objects.using(alias)
    for texts in list(kinds.values("pk", *_WIDTHS)):
        kind = texts.pop("pk")
        reports = {}
        for pk, text in samples.filter(kind=kind).values_list("pk", "report"):
            with suppress(msgspec.DecodeError):  # A row that no page can show must not stop a deploy.
                reports[pk] = msgspec.json.decode(text, type=Report)
        secrets = known_secrets([msgspec.to_builtins(reports), texts])
        cleaned = {name: redacted_text(text, secrets)[: _WIDTHS[name]] for name, text in texts.items()}
        if cleaned != texts:
            kinds.filter(pk=kind).update(**cleaned)
        for pk, report in reports.items():
            if (clean := redacted(report)) != report:
                samples.filter(pk=pk).update(report=msgspec.json.encode(clean).decode())


def legacy_kind_of(event: Json) -> str:
    """Returns the kind that release 0.1 computes for a Sentry event."""
    return digest(fingerprint_parts(event, _default_parts))


def legacy_kind_of_report(report: Report) -> str:
    """Returns the kind that release 0.1 computes for a report after source maps have been applied. The report
    must have an exception."""
    last = report.exceptions[-1]
    frame = innermost(last.frames, lambda frame: frame.in_app) or Frame("", "", 0)
    return digest(_exception_parts(last.type, last.message, frame.file, frame.function, frame.failing_line))


def _default_parts(event: Json) -> list[str]:
    """Returns the strings that release 0.1 hashes for the default grouping of an event."""
    exceptions = exceptions_of(event)
    if not exceptions:
        log = event.get("logentry") or event.get("message") or ""
        text = (log.get("formatted") or log.get("message") or "") if isinstance(log, dict) else log
        return [str(event.get("logger")), _mask_numbers(str(as_dict(event.get("logentry")).get("message") or text))]
    last = exceptions[-1]
    frame = innermost(frames_of(last), lambda frame: frame.get("in_app") is not False) or {}
    file = str(frame.get("module") or frame.get("filename"))
    line = str(frame.get("context_line") or "")
    return _exception_parts(str(last.get("type")), str(last.get("value")), file, str(frame.get("function")), line)


def _exception_parts(exception: str, message: str, file: str, function: str, line: str) -> list[str]:
    """Returns the strings that identify an exception in release 0.1: its type and file, with the function and
    source line, or else with the message."""
    file = re.sub(r"[.-][\w-]{8,}(?=\.\w+$)", "", file.partition("?")[0].rpartition("/")[2][-200:])
    return [exception, file, function, line.strip()] if line.strip() else [exception, file, _mask_numbers(message)]


def _mask_numbers(text: str) -> str:
    """Returns the first 1,000 characters of the text, with ``#`` for each word that contains a digit."""
    return re.sub(r"(?<![\w-])(?=[\w-]*\d)[\w-]+", "#", text[:1000])


def is_same_error(sample: Report, report: Report) -> bool:
    """Returns whether a report shows the same error as a sample of a kind that release 0.1 has stored."""
    return kind_of_report(sample) == kind_of_report(report) or _call_stacks(sample) == _call_stacks(report)


def _call_stacks(report: Report) -> list[tuple[str, list[tuple[str, str]]]]:
    return [
        (exception.type, [(frame.file, frame.function) for frame in exception.frames])
        for exception in report.exceptions
    ]
