"""Says in one line why an application cannot start."""

import re
from pathlib import PurePath
from typing import Final

from postroom.base.formatting import first_line, truncate
from postroom.base.policy.error_groups import signature
from postroom.base.url import masked

MAX_ERROR_LENGTH: Final = 240  # characters; the log has the full text

# This captures the path and line number of a traceback's last frame, skips its source, and captures the exception.
_LAST_FRAME: Final = r'(?m)^  File "(.+)", line (\d+).*\n(?: {4}.*\n|  \[.*\n)*(\S.*)'
# The traceback of an exception group has this margin on each line.
_MARGIN_OF_GROUP: Final = r"(?m)^ +\| "
_EXCEPTION: Final = r"(?:Error|Exception|Exit): "
# The messages of these exceptions quote names from the code, and no values.
_QUOTES_ONLY_CODE: Final = r"(?:Import|ModuleNotFound|Name|Syntax)Error: "


def summarize_start_error(error: str) -> str:
    """Returns one line for a message of Postroom or a traceback. Alerts send it to other services, and a failed start
    often quotes a setting, so the values in an exception's message are left out."""
    exceptions = re.findall(_LAST_FRAME, re.sub(_MARGIN_OF_GROUP, "", error))
    if exceptions:
        path, line, exception = exceptions[-1]
        return f"{_remove_values(exception)} ({PurePath(path).name}, line {line})"
    message = first_line(error)
    if re.search(_EXCEPTION, message):
        return _remove_values(message)
    return truncate(masked(message), MAX_ERROR_LENGTH)


def _remove_values(exception: str) -> str:
    kind, separator, message = exception.partition(": ")
    exception = kind + separator + masked(message)
    if not re.match(_QUOTES_ONLY_CODE, exception):
        exception = signature(exception)
    return truncate(exception, MAX_ERROR_LENGTH)
