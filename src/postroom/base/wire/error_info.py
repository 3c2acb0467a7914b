"""What an attempt has failed with."""

import re
from typing import Final

from msgspec import Struct

CRASH: Final = "its executor "
"""Begins the message of an attempt whose process has ended."""

_STORED: Final = r"(?s)((?:[\w<>]+\.)*[^\W\d]\w*)(?:: (.*))?"


class ErrorInfo(Struct, frozen=True, array_like=True):
    """``type`` names the exception's class. It is empty if the message is a reason that the handler or Postroom has
    given. Only the message can quote a payload."""

    type: str = ""
    message: str = ""

    def __str__(self) -> str:
        """Returns the line that headers, the history and logs have."""
        return ": ".join(filter(None, (self.type, self.message)))

    @classmethod
    def from_stored(cls, line: str) -> "ErrorInfo":
        """Decodes the header ``LAST_ERROR``, whose released format is this line."""
        found = re.fullmatch(_STORED, line)
        return cls("", line) if found is None else cls(found[1], found[2] or "")

    def without_details(self) -> str:
        """Returns what cannot quote a payload: the type, or else how the process has ended."""
        return self.type or (self.message if self.message.startswith(CRASH) else "")
