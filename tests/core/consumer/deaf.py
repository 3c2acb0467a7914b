"""Runs a consumer that receives no deliveries, or one whose watchdog has short timeouts.

``python -m tests.core.consumer.deaf LOOK_SECONDS [FAULT] process_queue …``.
The fault ``thread`` breaks the thread of a SQLite hold at its first turn.
"""

import sys

from postroom.cli.main import main
from postroom.core.consumer.reporting import watchdog


def _break() -> None:
    from postroom.brokers.sqlite.session_thread import SQLiteThread

    def fail(_: SQLiteThread) -> None:
        raise RuntimeError("broken by a test")

    SQLiteThread._turn = fail  # type: ignore[method-assign, assignment]


if __name__ == "__main__":
    watchdog.CHECK_INTERVAL = float(sys.argv[1])  # type: ignore[misc]
    rest = sys.argv[2:]
    if rest[0] == "thread":
        _break()
        rest = rest[1:]
    sys.exit(main(rest))
