"""Fixtures that give each test an SQLite broker, and close the consumers that it opens."""

import sqlite3
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from postroom.brokers.sqlite.broker import SQLiteBroker


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "postroom.db"


@pytest.fixture
def broker(path: Path) -> Iterator[SQLiteBroker]:
    broker = SQLiteBroker(f"sqlite:///{path}")
    yield broker
    broker.close()


@pytest.fixture
def opened() -> Iterator[Callable[[Any], Any]]:
    """Closes at the end what the test has opened."""
    to_close: list[Any] = []

    def opening(each: Any) -> Any:
        to_close.append(each)
        return each

    yield opening
    for each in reversed(to_close):
        each.close()


Opened = Callable[[Any], Any]


def other_program(path: Path) -> sqlite3.Connection:
    return sqlite3.connect(path, isolation_level=None)
