"""Reads the parts of an event that a Sentry library has made.

Browsers send events too, so anybody can send anything: every value may be missing or of another type."""

import logging
import re
from typing import Any

Json = dict[str, Any]

NO_ERRORS = ("trace", "debug", "log", "info")
"""Levels of messages that only say what happens."""
LONGEST_LINE, LONGEST_PARAMETER = 10_000, 500
"""Characters of a log line before its parameters are filled in, and of each parameter."""


def exceptions_of(event: Json) -> list[Json]:
    """The last one is what was reported, and those before it are its causes."""
    exceptions = event.get("exception")
    if isinstance(exceptions, dict):
        exceptions = exceptions.get("values", [exceptions])  # old libraries send one alone
    return dicts(exceptions)


def frames_of(exception: Json) -> list[Json]:
    """The functions that were running. The last one raised the exception."""
    return dicts(as_dict(exception.get("stacktrace")).get("frames"))


def function_of(event: Json, frame: Json) -> str:
    """The name of the function. In compiled programs without names, its place in the file: the program's address in
    memory is another one each time it runs."""
    name, at = str(frame.get("function") or ""), _address(frame.get("instruction_addr"))
    if at is None or name not in ("", "<redacted>"):
        return name
    images = [frame, *dicts(as_dict(event.get("debug_meta")).get("images"))]
    starts = [start for image in images if (start := _address(image.get("image_addr"))) is not None and start <= at]
    return f"at {at - max(starts):x}" if starts else ""


def _address(value: Any) -> int | None:
    try:
        return int(value, 0) if isinstance(value, str) and len(value) < 30 else None
    except ValueError:
        return None


def is_in_app(frame: Json) -> bool:
    """Whether this is the application's own code. If the library does not say, it is, unless we know the module."""
    in_app = frame.get("in_app")
    return in_app is not False and (in_app is True or not str(frame.get("module")).startswith(_OF_PLATFORMS))


_OF_PLATFORMS = (
    "java.",
    "javax.",
    "jakarta.",
    "jdk.",
    "sun.",
    "com.sun.",
    "kotlin.",
    "kotlinx.",
    "scala.",
    "groovy.",
    "android.",
    "androidx.",
    "com.android.",
    "dalvik.",
    "org.springframework.",
    "org.apache.",
    "org.hibernate.",
    "io.netty.",
    "reactor.",
    "System.",
    "Microsoft.",
)
"""Sentry's library for Java only marks what it is told, and leaves the rest to the server."""


def level_of(event: Json) -> str:
    """Such as "error", "warning" or "info". Old libraries for Python send a number."""
    level = event.get("level")
    name = str(logging.getLevelName(level) if type(level) is int else level).lower()
    return name if level and re.fullmatch("[a-z]{1,20}", name) else ""


def message_of(event: Json) -> str:
    """The log line, or what else was reported without an exception."""
    log = event.get("logentry") or event.get("message") or ""
    if isinstance(log, dict):
        log = log.get("formatted") or _with_parameters(str(log.get("message") or ""), log.get("params"))
    return str(log)


_PLACEHOLDER = re.compile(r"%(?:\((\w+)\))?[-+#0-9.*]*[hlL]?([a-zA-Z%])|\{(\w*)(?:[:!][^{}]*)?\}")


def _with_parameters(text: str, parameters: Any) -> str:
    """The log line with its parameters, which are a list or an object. Never use Python's own formatting here: a
    stranger could ask for a text of a billion characters."""
    if isinstance(parameters, list):
        named = {str(number): value for number, value in enumerate(parameters)}
    elif isinstance(parameters, dict):
        named, parameters = parameters, []
    else:
        return text
    left = iter(parameters)

    def fill(match: re.Match[str]) -> str:
        if match[2] == "%":
            return "%"
        name = match[1] or match[3]
        return str(named[name] if name in named else next(left, match[0]))[:LONGEST_PARAMETER]

    return _PLACEHOLDER.sub(fill, text[:LONGEST_LINE])


def tags_of(event: Json) -> Json:
    """Some libraries send them as an object, and some as a list of pairs."""
    tags = event.get("tags")
    if isinstance(tags, dict):
        return tags
    pairs = [pair for pair in as_list(tags) if isinstance(pair, list) and len(pair) == 2]
    return {name: value for name, value in pairs if isinstance(name, str)}


def as_dict(value: Any) -> Json:
    return value if isinstance(value, dict) else {}


def as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else []


def dicts(value: Any) -> list[Json]:
    return [each for each in as_list(value) if isinstance(each, dict)]
