"""Reads the fields of an event from a Sentry SDK.

Browsers send events too, so the input is untrusted: any value may be missing or have the wrong type."""

import logging
import re
from collections.abc import Iterator
from typing import Any

Json = dict[str, Any]

INFO_LEVELS = ("trace", "debug", "log", "info")
"""The levels of informational messages, which are not errors."""
MAX_LINE_LENGTH, MAX_PARAMETER_LENGTH = 10_000, 500
"""The maximum length of a log message before its parameters are filled in, and of each parameter."""


def exceptions_of(event: Json) -> list[Json]:
    """Returns the event's exceptions. The last one was reported, and those before it are its causes."""
    exceptions = event.get("exception")
    if isinstance(exceptions, dict):
        exceptions = exceptions.get("values", [exceptions])  # old SDKs send a single exception
    return dicts(exceptions)


def frames_of(exception: Json) -> list[Json]:
    """Returns the stack frames of an exception, outermost first."""
    return dicts(as_dict(exception.get("stacktrace")).get("frames"))


def function_of(event: Json, frame: Json) -> str:
    """Returns the name of a frame's function. For a compiled program without symbols, returns the offset in its
    binary instead, because the absolute address changes with each run."""
    name = str(frame.get("function") or "")
    address = _parse_address(frame.get("instruction_addr"))
    if address is None or name not in ("", "<redacted>"):
        return name
    images = [frame, *dicts(as_dict(event.get("debug_meta")).get("images"))]
    image_addresses = [_parse_address(image.get("image_addr")) for image in images]
    starts = [start for start in image_addresses if start is not None and start <= address]
    return f"at {address - max(starts):x}" if starts else ""


def _parse_address(value: Any) -> int | None:
    """Parses a memory address such as "0x7f3a". Returns None if it is invalid."""
    try:
        return int(value, 0) if isinstance(value, str) and len(value) < 30 else None
    except ValueError:
        return None


def is_in_app(frame: Json) -> bool:
    """Returns whether a frame belongs to the application's own code. A frame that the SDK has not marked does, unless
    its module is part of a known platform or framework."""
    in_app = frame.get("in_app")
    return in_app is not False and (in_app is True or not str(frame.get("module")).startswith(_PLATFORM_MODULES))


_PLATFORM_MODULES = (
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
"""The module prefixes of platforms and frameworks. The Java SDK marks only the packages that it is configured with,
and leaves the rest to the server."""


def level_of(event: Json) -> str:
    """Returns the event's level, such as "error" or "info", or "" if it has no valid one. Old Python SDKs send a
    number, which is converted."""
    level = event.get("level")
    name = str(logging.getLevelName(level) if type(level) is int else level).lower()
    return name if level and re.fullmatch("[a-z]{1,20}", name) else ""


def message_of(event: Json) -> str:
    """Returns the event's log message or plain message, with its parameters filled in, or "" if it has none."""
    log = event.get("logentry") or event.get("message") or ""
    if isinstance(log, dict):
        log = log.get("formatted") or _format_message(str(log.get("message") or ""), log.get("params"))
    return str(log)


_PLACEHOLDER = re.compile(r"%(?:\((\w+)\))?[-+#0-9.*]*[hlL]?([a-zA-Z%])|\{(\w*)(?:[:!][^{}]*)?\}")


def _format_message(text: str, parameters: Any) -> str:
    """Returns a log message with its placeholders filled from a list or dict of parameters. It avoids Python's own
    formatting, where an untrusted field width could produce a billion characters."""
    if isinstance(parameters, list):
        named = {str(number): value for number, value in enumerate(parameters)}
    elif isinstance(parameters, dict):
        named = parameters
        parameters = []
    else:
        return text
    positional = iter(parameters)

    def fill(match: re.Match[str]) -> str:
        if match[2] == "%":
            return "%"
        name = match[1] or match[3]
        return str(named[name] if name in named else next(positional, match[0]))[:MAX_PARAMETER_LENGTH]

    return _PLACEHOLDER.sub(fill, text[:MAX_LINE_LENGTH])


def tags_of(event: Json) -> Json:
    """Returns the event's tags as a dict. Some SDKs send an object, and others a list of pairs."""
    tags = event.get("tags")
    if isinstance(tags, dict):
        return tags
    pairs = [pair for pair in as_list(tags) if isinstance(pair, list) and len(pair) == 2]
    return {name: value for name, value in pairs if isinstance(name, str)}


def texts_in(data: Any) -> Iterator[str]:
    """Yields the strings among the values of JSON data, in their order."""
    todo = [data]
    while todo:
        value = todo.pop()
        if isinstance(value, dict):
            todo += reversed(value.values())
        elif isinstance(value, list):
            todo += reversed(value)
        elif isinstance(value, str):
            yield value


def as_dict(value: Any) -> Json:
    """Returns the value if it is a dict, and otherwise an empty dict."""
    return value if isinstance(value, dict) else {}


def as_list(value: Any) -> list[Any]:
    """Returns the value if it is a list, and otherwise an empty list."""
    return value if isinstance(value, list) else []


def dicts(value: Any) -> list[Json]:
    """Returns the dicts in a list, or an empty list if the value is not a list."""
    return [item for item in as_list(value) if isinstance(item, dict)]
