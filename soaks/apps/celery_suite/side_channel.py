"""Stands in for the module ``redis``. Celery's test tasks record what they did in Redis's lists and counters, and the
tests read that. Here these are rows in a SQLite file, which neither the broker nor the result backend uses."""

import os
import sqlite3
import time
from contextlib import closing
from typing import Any, Self


class StrictRedis:
    """Has only the commands with which tasks report to tests. A counter is a list, whose length is its value."""

    def __init__(self, **_: object) -> None:
        self._run("CREATE TABLE IF NOT EXISTS items (id INTEGER PRIMARY KEY, key TEXT, value BLOB)")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def rpush(self, key: str, value: object) -> None:
        data = value if isinstance(value, bytes) else str(value).encode()
        self._run("INSERT INTO items (key, value) VALUES (?, ?)", key, data)

    def lrange(self, key: str, first: int, last: int) -> list[bytes]:
        values = [value for (value,) in self._run("SELECT value FROM items WHERE key = ? ORDER BY id", key)]
        return values[first : last + 1 or None]

    def blpop(self, key: str, timeout: float) -> tuple[bytes, bytes] | None:
        deadline = time.monotonic() + timeout
        while not (found := self._run("SELECT id, value FROM items WHERE key = ? ORDER BY id LIMIT 1", key)):
            if time.monotonic() > deadline:
                return None
            time.sleep(0.02)
        self._run("DELETE FROM items WHERE id = ?", found[0][0])
        return key.encode(), found[0][1]

    def llen(self, key: str) -> int:
        return len(self.lrange(key, 0, -1))

    def exists(self, key: str) -> bool:
        return self.llen(key) > 0

    def incr(self, key: str) -> None:
        self.rpush(key, 1)

    def get(self, key: str) -> bytes | None:
        return b"%d" % number if (number := self.llen(key)) else None

    def delete(self, *keys: str) -> None:
        for key in keys:
            self._run("DELETE FROM items WHERE key = ?", key)

    def _run(self, statement: str, *values: object) -> list[Any]:
        path = f"{os.environ['SCENE_FOLDER']}/side-channel.db"
        with closing(sqlite3.connect(path, timeout=30, isolation_level=None)) as connection:
            connection.execute("PRAGMA synchronous = OFF")
            return connection.execute(statement, values).fetchall()
