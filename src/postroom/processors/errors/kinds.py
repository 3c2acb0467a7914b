"""Decides which errors are of the same kind. These are shown as one, and counted."""

import hashlib
import re
from collections.abc import Callable, Iterable, Sequence
from typing import Any, TypeVar

from . import normalize
from .queues import Frame, Report
from .sentry_event import (
    NO_ERRORS,
    Json,
    as_dict,
    as_list,
    exceptions_of,
    frames_of,
    function_of,
    is_in_app,
    level_of,
    message_of,
)

T = TypeVar("T")

DEFAULT = "{{ default }}"
"""In a fingerprint, it stands for the kind that the error has without one."""


def kind_of(event: Json, *, mask: bool = True) -> str:
    """Errors are of the same kind if the same line of the application's code has raised the same exception, for the
    same causes, also if that line has moved. Without source lines, the function decides. An application can decide
    itself, by the event's ``fingerprint``.

    Without ``mask``, most identifiers in a message count, as they do in the kinds that the second release stores."""
    return digest(parts_of(event, lambda event: _usual_kind(event, mask)), level_of(event))


def parts_of(event: Json, usual_kind: Callable[[Json], list[str]]) -> list[str]:
    """The event's fingerprint, with the usual kind where it asks for that."""
    parts: list[str] = []
    for part in _fingerprint(event)[:20]:
        parts += usual_kind(event) if part == DEFAULT else [str(part)]
    return parts


def has_fingerprint(event: Json) -> bool:
    """Whether the application has decided of what kind this error is."""
    return _fingerprint(event) != [DEFAULT]


def kind_of_report(report: Report, *, mask: bool = True) -> str:
    """The kind of an event of which we have only the report, or whose lines are known only now, from a source map."""
    if not report.exceptions:
        return digest([report.details.get("logger", ""), *_said(report.message, mask)], report.level)
    raised = []
    for each in report.exceptions:
        frame = innermost(each.frames, lambda frame: frame.in_app) or Frame("", "", 0)
        function = frame.function
        if report.platform in _WITHOUT_TRACEBACKS:
            function = " ".join([frame.function for frame in each.frames if frame.in_app][-2:])
        line = frame.failing_line
        raised.append(_raised_at(each.type, each.message, frame.file, function, line, report.platform, mask))
    return digest(_with_causes(raised), report.level)


def innermost(frames: Sequence[T], in_app: Callable[[T], bool]) -> T | None:
    """Where the application's own code was when an exception was raised. If none of it was running, the function that
    raised it. None if there are no frames."""
    return next(filter(in_app, reversed(frames)), frames[-1] if frames else None)


def _fingerprint(event: Json) -> list[Any]:
    return as_list(event.get("fingerprint")) or [DEFAULT]


def digest(parts: Iterable[str], level: str = "") -> str:
    parts = [*parts, level] if level in NO_ERRORS else parts
    return hashlib.sha256("\0".join(parts).encode("utf-8", "replace")).hexdigest()[:32]


def _usual_kind(event: Json, mask: bool) -> list[str]:
    exceptions = exceptions_of(event)
    if not exceptions:
        log = as_dict(event.get("logentry") or event.get("message"))  # Java's library uses the other name
        text = str(log.get("message") or message_of(event))
        if log.get("params") and not normalize.has_words(text):
            text = message_of(event)
        elif log.get("params"):  # they are apart, so what remains is the program's own text
            return [str(event.get("logger")), normalize.template(text)]
        return [str(event.get("logger")), *_said(text, mask)]
    raised = []
    for each in exceptions:
        frames = frames_of(each)
        frame = innermost(frames, is_in_app) or {}
        file = str(frame.get("module") or frame.get("filename") or frame.get("abs_path") or frame.get("package"))
        line = str(frame.get("context_line") or "")
        platform = str(frame.get("platform") or event.get("platform"))
        function = function_of(event, frame)
        if platform in _WITHOUT_TRACEBACKS:
            function = " ".join([function_of(event, frame) for frame in frames if is_in_app(frame)][-2:])
        raised.append(_raised_at(str(each.get("type")), str(each.get("value")), file, function, line, platform, mask))
    return _with_causes(raised)


def _with_causes(raised: list[list[str]]) -> list[str]:
    """``raised``: the last one is what was reported. How often a cause occurred does not matter, because a program
    may have tried several times."""
    causes = {tuple(each) for each in raised[:-1]} - {tuple(raised[-1])}
    return [*raised[-1], *(part for cause in sorted(causes) for part in cause)]


_WITHOUT_TRACEBACKS = ("go",)
"""Platforms whose errors do not know where they came from. The last function is often one that reports all errors, so
the one before it counts too, and so does the message."""
_SCRIPTS = ("javascript", "node")
"""Platforms whose code may be built: then files have hashes in their names, and each build renames functions."""
_OF_THE_LANGUAGE = {
    **dict.fromkeys(_SCRIPTS, ("TypeError", "ReferenceError", "RangeError", "SyntaxError")),
    "java": ("NullPointerException", "ClassCastException"),
}
"""The browser or Java itself raises them, so names in their messages are names in the code."""


def _raised_at(
    exception: str, message: str, file: str, function: str, line: str, platform: str, mask: bool
) -> list[str]:
    is_script, has_traceback = platform in _SCRIPTS, platform not in _WITHOUT_TRACEBACKS
    function = normalize.code_name(function[:300])
    folder, _, name = file.partition("?")[0][-300:].replace("\\", "/").rpartition("/")
    is_file = is_script or re.search(r"\.\w{1,4}$", name)
    name = normalize.file_name(name) if is_file else normalize.code_name(name)
    if is_script:
        # Of Cart.checkout and t.checkout, only the last part keeps its name.
        function = re.split(r"[. ]", function.partition(" [as ")[0].removesuffix(" code"))[-1]
        function = function if re.fullmatch(r"(?!(?:anonymous|global|module|eval)$|_0x)\w{4,}", function) else ""
        line = "" if "{snip}" in line or len(line) >= 200 else line  # it is built code
    if line.strip() and has_traceback:
        return [exception, name, function, line.strip()]
    folder = re.sub(r"^[\w-]+://[^/]*", "", folder).rpartition("/")[2]
    if is_script and folder and "." not in name:
        name = ""  # a page with a script in it, such as /orders/17
    place = [exception, f"{re.sub('[0-9]', '', normalize.file_name(folder))}/{name}"]
    if exception in _OF_THE_LANGUAGE.get(platform, ()):
        mask = mask and is_script and not normalize.names_code(message[: normalize.LONGEST])
        return [*place, function, *_said(message, mask, normalize.message_of_code)]
    if function in ("", "?", "<unknown>"):
        return [*place, *_said(message, mask)]
    if not has_traceback:
        return [*place, function, *_said(message, mask)]
    said, *codes = _said(message, mask) if mask else [message]
    return [*place, function, normalize.what_went_wrong(said), *codes]


def _said(message: str, mask: bool, simplify: Callable[[str], str] = normalize.without_names) -> list[str]:
    """Returns the parts of a kind that come from a message."""
    message, codes = normalize.masked(message[: normalize.LONGEST]) if mask else (message, ())
    return [simplify(message), *codes]
