"""Runs a consumer that receives no deliveries, or one whose watchdog has short timeouts.

``python -m tests.core.consumer.deaf CHECK_INTERVAL [FAULT] process_queue …``.
The fault ``thread`` makes the thread of a SQLite session raise in its first iteration.
"""

import sys

from postroom.cli.main import main
from postroom.core.consumer.reporting import watchdog


def _break_session_thread() -> None:
    from postroom.brokers.sqlite.session_thread import SQLiteThread

    def fail(_: SQLiteThread) -> None:
        raise RuntimeError("broken by a test")

    SQLiteThread._turn = fail  # type: ignore[method-assign, assignment]


if __name__ == "__main__":
    watchdog.CHECK_INTERVAL = float(sys.argv[1])  # type: ignore[misc]
    arguments = sys.argv[2:]
    if arguments[0] == "thread":
        _break_session_thread()
        arguments = arguments[1:]
    sys.exit(main(arguments))
