"""Counts what a process asks of SQLite. Python imports this by itself where its folder is on PYTHONPATH.

Each process keeps two 64-bit numbers in a file ``counts-PID`` of the scene's folder: its statements, and the steps of
SQLite's virtual machine.
"""

import mmap
import os
import sqlite3
from functools import cache
from pathlib import Path
from typing import Any

STEPS_AT_ONCE = 50
"""SQLite reports after this many steps of a prepared statement, which it counts across the statement's runs."""

_connect = sqlite3.connect


def connect(*arguments: Any, **options: Any) -> sqlite3.Connection:
    connection: sqlite3.Connection = _connect(*arguments, **options)
    connection.set_trace_callback(_count_statement)
    connection.set_progress_handler(_count_steps, STEPS_AT_ONCE)
    return connection


def _count_statement(statement: str) -> None:
    _counts()[0] += 1


def _count_steps() -> None:
    _counts()[1] += STEPS_AT_ONCE


@cache
def _counts() -> memoryview[int]:
    with Path(os.environ["SCENE_FOLDER"], f"counts-{os.getpid()}").open("a+b") as file:
        file.truncate(16)
        return memoryview(mmap.mmap(file.fileno(), 0)).cast("q")


if "SCENE_FOLDER" in os.environ:
    sqlite3.connect = connect
    os.register_at_fork(after_in_child=_counts.cache_clear)
