"""Whether a consumer has the code that it was last asked to load."""

import re
from pathlib import PurePath
from typing import Final

from postroom.base.formatting import clipped, first_line
from postroom.base.policy.error_groups import signature
from postroom.base.policy.report import OldCode
from postroom.base.url import masked

RELOAD_TIMEOUT: Final = 60.0  # seconds that a reload may take, before that is a problem
MAX_ERROR_LENGTH: Final = 240  # characters; the log has the full text

_LAST_FRAME: Final = r'(?m)^  File "(.+)", line (\d+).*\n(?: {4}.*\n|  \[.*\n)*(\S.*)'
_MARGIN_OF_GROUP: Final = r"(?m)^ +\| "
_EXCEPTION: Final = r"(?:Error|Exception|Exit): "
_QUOTES_ONLY_CODE: Final = r"(?:Import|ModuleNotFound|Name|Syntax)Error: "


class ReloadState:
    """The reloads since the last one that succeeded. All times are monotonic."""

    def __init__(self) -> None:
        self._outdated_since: float | None = None
        self._loading_since: float | None = None
        self._error = ""

    def begin(self, now: float) -> None:
        """Records a request to reload. Repeating it hides neither a failure nor a reload that hangs."""
        if self._outdated_since is None:
            self._outdated_since = now
        if self._loading_since is None:
            self._loading_since = now

    def fail(self, error: Exception) -> None:
        self._loading_since = None
        self._error = _summarize(str(error)) or type(error).__name__

    def succeed(self) -> None:
        self._outdated_since = None
        self._loading_since = None
        self._error = ""

    def report(self, now: float) -> OldCode | None:
        """Returns why the consumer stays on old code, or None if it has the new code or may still be loading it."""
        if self._outdated_since is None:
            return None
        seconds = now - self._outdated_since
        if self._loading_since is not None and now - self._loading_since > RELOAD_TIMEOUT:
            return OldCode(seconds, f"the new code has not finished starting within {RELOAD_TIMEOUT:g} s")
        if self._error:
            return OldCode(seconds, self._error)
        return None


def _summarize(error: str) -> str:
    """Returns one line for a message of Postroom or a traceback. Alerts send it to other services, and a failed start
    often quotes a setting, so the values in an exception's message are left out."""
    exceptions = re.findall(_LAST_FRAME, re.sub(_MARGIN_OF_GROUP, "", error))
    if exceptions:
        path, line, exception = exceptions[-1]
        return f"{_without_values(exception)} ({PurePath(path).name}, line {line})"
    message = first_line(error)
    if re.search(_EXCEPTION, message):
        return _without_values(message)
    return clipped(masked(message), MAX_ERROR_LENGTH)


def _without_values(exception: str) -> str:
    kind, separator, message = exception.partition(": ")
    exception = kind + separator + masked(message)
    if not re.match(_QUOTES_ONLY_CODE, exception):
        exception = signature(exception)
    return clipped(exception, MAX_ERROR_LENGTH)
