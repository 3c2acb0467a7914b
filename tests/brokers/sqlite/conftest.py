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
    """Provides a function that returns its argument and closes it after the test."""
    resources: list[Any] = []

    def close_later(resource: Any) -> Any:
        resources.append(resource)
        return resource

    yield close_later
    for resource in reversed(resources):
        resource.close()


Opened = Callable[[Any], Any]


def other_program(path: Path) -> sqlite3.Connection:
    """Returns a plain connection to the broker's file, as another program would open it."""
    return sqlite3.connect(path, isolation_level=None)
