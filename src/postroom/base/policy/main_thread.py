"""Guesses from an error's text whether a handler needs the main thread of its process.

The guess may give a queue its own executor, which is harmless. It never decides whether an event runs again:
``core/executor/main_thread.py`` does that.
"""

import re
from typing import Final

# These messages come from signal.signal, asyncio's get_event_loop, and objects that are bound to the importing
# thread: sqlite3 and Django connections, and threading.local. In a traceback, the error's line is not indented.
_SIGNS: Final = re.compile(
    r"^\S.*(\bmain thread\b|no current event loop in thread|can only be used in that same thread|"
    r"switch to a different thread|'_thread\._local' object has no attribute)",
    re.MULTILINE,
)


def wants_main_thread(error: str) -> bool:
    """Returns whether the error or traceback suggests that the code failed for not running on the main thread."""
    return _SIGNS.search(error) is not None
