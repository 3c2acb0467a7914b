"""The kinds of errors as the first release decides them.

Events carry this kind too, because the first release may read them during a deploy, and because its errors are stored
under it: see ``workers.py``."""

import re

from .kinds import digest, innermost, parts_of
from .queues import Frame, Report
from .sentry_event import Json, as_dict, exceptions_of, frames_of


def released_kind_of(event: Json) -> str:
    """What ``kinds.kind_of`` of the first release returns."""
    return digest(parts_of(event, _usual_kind))


def released_kind_of_report(report: Report) -> str:
    """The same for a report with exceptions whose lines are known only now, from a source map."""
    last = report.exceptions[-1]
    frame = innermost(last.frames, lambda frame: frame.in_app) or Frame("", "", 0)
    return digest(_raised_at(last.type, last.message, frame.file, frame.function, frame.failing_line))


def _usual_kind(event: Json) -> list[str]:
    exceptions = exceptions_of(event)
    if not exceptions:
        log = event.get("logentry") or event.get("message") or ""
        text = (log.get("formatted") or log.get("message") or "") if isinstance(log, dict) else log
        return [str(event.get("logger")), _alike(str(as_dict(event.get("logentry")).get("message") or text))]
    last = exceptions[-1]
    frame = innermost(frames_of(last), lambda frame: frame.get("in_app") is not False) or {}
    file = str(frame.get("module") or frame.get("filename"))
    line = str(frame.get("context_line") or "")
    return _raised_at(str(last.get("type")), str(last.get("value")), file, str(frame.get("function")), line)


def _raised_at(exception: str, message: str, file: str, function: str, line: str) -> list[str]:
    file = re.sub(r"[.-][\w-]{8,}(?=\.\w+$)", "", file.partition("?")[0].rpartition("/")[2][-200:])
    return [exception, file, function, line.strip()] if line.strip() else [exception, file, _alike(message)]


def _alike(text: str) -> str:
    return re.sub(r"(?<![\w-])(?=[\w-]*\d)[\w-]+", "#", text[:1000])
