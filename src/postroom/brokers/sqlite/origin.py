"""The unfinished work in the broker's file. See ``base.databases.origin``."""

import sqlite3
from typing import Final

from postroom.base.databases.origin import Execute, Store, Work, work_in_results

from .schema import DELAYED, NONE

STORE: Final = Store(
    vendor="sqlite",
    results="results",
    work=(
        Work("waiting jobs", "events", f"state NOT IN ({DELAYED}, {NONE})"),
        Work("delayed jobs", "events", f"state = {DELAYED}"),
        *work_in_results("sqlite", "results"),
    ),
    reset=("DELETE FROM lines",),
)


def executor_of(connection: sqlite3.Connection) -> Execute:
    return lambda statement: connection.execute(statement).fetchall()
