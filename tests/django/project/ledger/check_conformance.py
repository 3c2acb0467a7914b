"""The conformance suite of the application's database, with Django."""

from collections.abc import Callable, Iterator
from importlib import import_module
from typing import Any

import pytest
from django.db import connection, connections

from postroom import queue_json_publish
from postroom.core.runtime import runtime
from tests.core.runtime.database_conformance import *  # noqa: F403

pytestmark = [
    pytest.mark.django_db(transaction=True),
    pytest.mark.databases("sqlite", "postgres", "mariadb"),
]


class DjangoApplication:
    is_async = False
    publish = staticmethod(queue_json_publish)

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.vendor = connection.vendor
        self._monkeypatch = monkeypatch

    def sql(self, statement: str) -> list[tuple[Any, ...]]:
        with connection.cursor() as cursor:
            cursor.execute(statement)
            return list(cursor.fetchall()) if cursor.description else []

    on_connect = sql

    def call(self, act: Callable[[], Any]) -> Any:
        return act()

    def function(self, act: Callable[[Any], Any]) -> Callable[[Any], Any]:
        return act

    def isolate(self, level: str) -> None:
        if self.vendor == "postgresql":
            levels = import_module("django.db.backends.postgresql.psycopg_any").IsolationLevel
            level = levels[level.replace(" ", "_").upper()]
        connection.close()
        self._monkeypatch.setitem(connection.settings_dict["OPTIONS"], "isolation_level", level)

    def release(self) -> None:
        connections.close_all()


@pytest.fixture(autouse=True)
def app(monkeypatch: pytest.MonkeyPatch) -> Iterator[DjangoApplication]:
    known = runtime.swap(runtime.current().copy())
    yield DjangoApplication(monkeypatch)
    connection.close()
    runtime.swap(known)
