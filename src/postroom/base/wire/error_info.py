"""The error of a failed attempt, in a form that can be stored and sent to another process."""

import re
from typing import Final

from msgspec import Struct

CRASH: Final = "its executor "
"""Begins the message of an attempt whose process has ended."""

_ERROR_LINE: Final = r"(?s)((?:[\w<>]+\.)*[^\W\d]\w*)(?:: (.*))?"
"""Captures a dotted class name, and the message that may follow it after a colon."""


class ErrorInfo(Struct, frozen=True, array_like=True):
    """The type and the message of an error.

    Attributes:
        type: The name of the exception's class. It is empty if the handler or Postroom has only given a reason.
        message: The exception's message, or that reason. It may quote a payload.
    """

    type: str = ""
    message: str = ""

    def __str__(self) -> str:
        """Returns the line that headers, the history and logs have."""
        return ": ".join(filter(None, (self.type, self.message)))

    @classmethod
    def from_stored(cls, line: str) -> ErrorInfo:
        """Decodes the header ``LAST_ERROR``, whose released format is this line."""
        match = re.fullmatch(_ERROR_LINE, line)
        if match is None:
            return cls(message=line)
        error_type, message = match.groups(default="")
        return cls(error_type, message)

    def without_details(self) -> str:
        """Returns what cannot quote a payload: the type, or else how the process has ended."""
        if self.type:
            return self.type
        if self.message.startswith(CRASH):
            return self.message
        return ""
