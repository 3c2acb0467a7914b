"""Errors that say that a worker needs the main thread."""

import pytest

from postroom.core.executor.main_thread import suggests_main_thread

FRAME = 'Traceback (most recent call last):\n  File "work.py", line 7, in work\n    {}\n'


@pytest.mark.parametrize(
    ("error", "wants"),
    [
        ("ValueError: signal only works in main thread of the main interpreter", True),
        ("RuntimeError: There is no current event loop in thread 'postroom-mails-0'.", True),
        ("sqlite3.ProgrammingError: SQLite objects created in a thread can only be used in that same thread.", True),
        ("ValueError: set_wakeup_fd only works in main thread\n\nThe above …\n\nRuntimeError: cannot run", True),
        ("RuntimeError: can't start new thread", False),
        (FRAME.format("fail()  # not on the main thread") + "ValueError: no", False),
        ("", False),
    ],
)
def test_only_errors_about_the_main_thread_suggest_it(error: str, wants: bool) -> None:
    assert suggests_main_thread(error) is wants
