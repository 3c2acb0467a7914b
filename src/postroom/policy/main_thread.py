"""Which workers may need the main thread of their process, judging by the text of an error.

A text is only a hint. It may give a queue an executor of its own, which is harmless, but never decides whether an
event runs again: ``executor/main_thread.py`` does that.
"""

import re
from typing import Final

# Said by signal.signal, by asyncio's get_event_loop, and by what an import has left on its thread: connections of
# sqlite3 and Django, attributes of threading.local. An error's own line is not indented.
_SIGNS: Final = re.compile(
    r"^\S.*(\bmain thread\b|no current event loop in thread|can only be used in that same thread|"
    r"switch to a different thread|'_thread\._local' object has no attribute)",
    re.MULTILINE,
)


def wants_main_thread(error: str) -> bool:
    """Whether this error, or one in this traceback, says that the code ran on another thread than the main one."""
    return _SIGNS.search(error) is not None
