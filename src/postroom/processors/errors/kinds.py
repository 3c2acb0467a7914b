"""Groups errors: computes the kind, a hash that is equal for errors that are shown and counted as one."""

import hashlib
import re
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from . import normalize
from .queues import Frame, Report
from .sentry_event import (
    INFO_LEVELS,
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

DEFAULT_FINGERPRINT = "{{ default }}"
"""The placeholder in a Sentry fingerprint that stands for the default grouping."""


def kind_of(event: Json, *, mask: bool = True) -> str:
    """Returns the kind of a Sentry event: the hash by which errors are grouped.

    Errors have the same kind if the same line of the application's code raised the same exception with the same
    causes, even if that line has moved. Without source lines, the function is compared instead. An application can
    override this with the event's ``fingerprint``.

    With ``mask=False``, most identifiers in a message are significant, as in the kinds that release 0.2
    stores."""
    return digest(fingerprint_parts(event, lambda event: _default_parts(event, mask=mask)), level_of(event))


def fingerprint_parts(event: Json, default_parts: Callable[[Json], list[str]]) -> list[str]:
    """Returns the strings to hash for an event: its fingerprint, with ``{{ default }}`` replaced by the result of
    ``default_parts``."""
    parts: list[str] = []
    for part in _fingerprint(event)[:20]:
        parts += default_parts(event) if part == DEFAULT_FINGERPRINT else [str(part)]
    return parts


def has_fingerprint(event: Json) -> bool:
    """Returns whether the application has overridden the event's grouping with a custom fingerprint."""
    return _fingerprint(event) != [DEFAULT_FINGERPRINT]


def kind_of_report(report: Report, *, mask: bool = True) -> str:
    """Returns the kind of a report, ignoring any fingerprint. It is used when the original event is no longer
    available: for stored reports, and after source maps have been applied. ``mask`` is as for ``kind_of``."""
    if not report.exceptions:
        return digest([report.details.get("logger", ""), *_message_parts(report.message, mask=mask)], report.level)
    raised = []
    for exception in report.exceptions:
        frame = innermost(exception.frames, lambda frame: frame.in_app) or Frame("", "", 0)
        function = frame.function
        if report.platform in _WITHOUT_TRACEBACKS:
            function = " ".join([frame.function for frame in exception.frames if frame.in_app][-2:])
        line = frame.failing_line
        raised.append(
            _exception_parts(
                exception.type, exception.message, frame.file, function, line, report.platform, mask=mask
            )
        )
    return digest(_with_causes(raised), report.level)


def innermost[T](frames: Sequence[T], in_app: Callable[[T], bool]) -> T | None:
    """Returns the innermost frame of the application's own code, or else the innermost frame of all. Returns None if
    there are no frames."""
    return next(filter(in_app, reversed(frames)), frames[-1] if frames else None)


def _fingerprint(event: Json) -> list[Any]:
    return as_list(event.get("fingerprint")) or [DEFAULT_FINGERPRINT]


def digest(parts: Iterable[str], level: str = "") -> str:
    """Returns a hash of the parts, as 32 hexadecimal digits. A level below "warning" is hashed too, so that
    informational messages are not grouped with errors."""
    parts = [*parts, level] if level in INFO_LEVELS else parts
    return hashlib.sha256("\0".join(parts).encode("utf-8", "replace")).hexdigest()[:32]


def _default_parts(event: Json, mask: bool) -> list[str]:
    """Returns the strings to hash for the default grouping: those of the event's exceptions, or else its logger and
    its normalized message."""
    exceptions = exceptions_of(event)
    if not exceptions:
        log = as_dict(event.get("logentry") or event.get("message"))  # the Java SDK uses "message"
        text = str(log.get("message") or message_of(event))
        if log.get("params") and not normalize.has_words(text):
            text = message_of(event)
        elif log.get("params"):  # the parameters are separate, so the text is a constant format string
            return [str(event.get("logger")), normalize.mask_numbers(text)]
        return [str(event.get("logger")), *_message_parts(text, mask=mask)]
    raised = []
    for exception in exceptions:
        frames = frames_of(exception)
        frame = innermost(frames, is_in_app) or {}
        file = str(frame.get("module") or frame.get("filename") or frame.get("abs_path") or frame.get("package"))
        line = str(frame.get("context_line") or "")
        platform = str(frame.get("platform") or event.get("platform"))
        function = function_of(event, frame)
        if platform in _WITHOUT_TRACEBACKS:
            function = " ".join([function_of(event, frame) for frame in frames if is_in_app(frame)][-2:])
        raised.append(
            _exception_parts(
                str(exception.get("type")), str(exception.get("value")), file, function, line, platform, mask=mask
            )
        )
    return _with_causes(raised)


def _with_causes(raised: list[list[str]]) -> list[str]:
    """Returns the parts of the reported exception, which is the last of ``raised``, followed by those of its distinct
    causes. Repeated causes count once, because a program may have retried."""
    causes = {tuple(cause) for cause in raised[:-1]} - {tuple(raised[-1])}
    return [*raised[-1], *(part for cause in sorted(causes) for part in cause)]


_WITHOUT_TRACEBACKS = ("go",)
"""The platforms whose errors do not record where they arose. The innermost function is often a shared error reporter,
so its caller and the message are used for grouping too."""
_JAVASCRIPT_PLATFORMS = ("javascript", "node")
"""The platforms whose code may be bundled. File names then contain hashes, and each build renames functions."""
_RUNTIME_ERRORS = {
    **dict.fromkeys(_JAVASCRIPT_PLATFORMS, ("TypeError", "ReferenceError", "RangeError", "SyntaxError")),
    "java": ("NullPointerException", "ClassCastException"),
}
"""The exceptions that each platform's runtime raises itself. Names in their messages are identifiers in the code, not
data."""


def _exception_parts(
    exception: str, message: str, file: str, function: str, line: str, platform: str, mask: bool
) -> list[str]:
    """Returns the strings that identify one exception: its type, its normalized location, and its source line. If
    there is no usable source line, all or part of the normalized message takes its place."""
    is_script = platform in _JAVASCRIPT_PLATFORMS
    has_traceback = platform not in _WITHOUT_TRACEBACKS
    function = normalize.symbol_name(function[:300])
    folder, _, name = file.partition("?")[0][-300:].replace("\\", "/").rpartition("/")
    is_file = is_script or re.search(r"\.\w{1,4}$", name)
    name = normalize.file_name(name) if is_file else normalize.symbol_name(name)
    if is_script:
        # A minifier turns Cart.checkout into t.checkout, so only the last part is stable.
        function = re.split(r"[. ]", function.partition(" [as ")[0].removesuffix(" code"))[-1]
        # Ignore placeholders, and names that a minifier (under four characters) or an obfuscator (_0x…) has chosen.
        function = function if re.fullmatch(r"(?!(?:anonymous|global|module|eval)$|_0x)\w{4,}", function) else ""
        line = "" if "{snip}" in line or len(line) >= 200 else line  # minified code
    if line.strip() and has_traceback:
        return [exception, name, function, line.strip()]
    folder = re.sub(r"^[\w-]+://[^/]*", "", folder).rpartition("/")[2]
    if is_script and folder and "." not in name:
        name = ""  # a page with an inline script, such as /orders/17
    place = [exception, f"{re.sub('[0-9]', '', normalize.file_name(folder))}/{name}"]
    if exception in _RUNTIME_ERRORS.get(platform, ()):
        mask = mask and is_script and not normalize.reports_missing_name(message[: normalize.MAX_MESSAGE_LENGTH])
        return [*place, function, *_message_parts(message, mask=mask, simplify=normalize.runtime_message)]
    if function in ("", "?", "<unknown>"):
        return [*place, *_message_parts(message, mask=mask)]
    if not has_traceback:
        return [*place, function, *_message_parts(message, mask=mask)]
    normalized, *codes = _message_parts(message, mask=mask) if mask else [message]
    return [*place, function, normalize.failure_keywords(normalized), *codes]


def _message_parts(message: str, mask: bool, simplify: Callable[[str], str] = normalize.mask_names) -> list[str]:
    """Returns the strings that a message contributes to a kind: its text, normalized by ``simplify``, and with
    ``mask`` also its status codes and error codes."""
    message, codes = normalize.mask_identifiers(message[: normalize.MAX_MESSAGE_LENGTH]) if mask else (message, ())
    return [simplify(message), *codes]
