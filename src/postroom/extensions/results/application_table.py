"""Adapts statements to the application's database, where the table has another name, may be on MariaDB, and may have
the rows of several namespaces."""

import re
import time
from abc import ABC, abstractmethod
from collections.abc import Hashable, Sequence
from functools import cache, lru_cache
from typing import Any, Final

from postroom.base.databases.namespaces import add_prefix, has_prefix_sql
from postroom.base.databases.origin import application_store, log_held_back
from postroom.base.databases.results_thread import Statement
from postroom.base.databases.tables import RESULTS
from postroom.errors import BrokerError
from postroom.extend import current, setting

lazy from .namespaces import find_prefix, join
lazy from .results import OF_NAMESPACE

_IGNORE_CONFLICTS: Final = "ON CONFLICT DO NOTHING"
_UPDATE_CONFLICTS: Final = "ON CONFLICT (queue, event, step, item) DO UPDATE SET"
_QUEUE_PLACEHOLDERS: Final = re.compile(
    r"""\bqueue\ =\ %s
    | \bqueue\ IN\ \(%s(?:,\ %s)*\)
    | \(queue,[^)]*\)\ (?:VALUES\ \(|SELECT\ |>\ \()%s  # the first column of an insert or a comparison
    | \),\ \(%s  # the first column of a further inserted row
    """,
    re.VERBOSE,
)
"""The forms in which a statement may take the name of a queue."""

_prefixes: dict[tuple[Hashable, str], str] = {}
"""The prefixes of the namespaces that are known to be recorded, by database and namespace."""

ORIGIN_INTERVAL: Final = 5.0
"""Seconds after which a database's origin is read again, because a restore may have replaced its tables."""
_trusted_until: dict[Hashable, float] = {}


class ApplicationTable(ABC):
    """Implements ``brokers.base.ResultsTable`` for the namespace of this process. Callers pass and get plain names of
    queues. A subclass supplies the connections of a framework."""

    def __call__(self, statement: str, values: Sequence[Any], changes: bool) -> Any:
        positions = _find_queue_positions(statement)
        if not positions:
            return self._execute(statement, values, changes)
        prefix = self.prefix()
        if OF_NAMESPACE in statement:
            statement = statement.replace(OF_NAMESPACE, f"AND {has_prefix_sql(prefix)}")
        if not prefix:
            return self._execute(statement, values, changes)
        result = self._execute(statement, _with_prefix(prefix, statement, values), changes)
        if statement.lstrip().startswith("SELECT queue,"):
            known_queues = [*current().registry.queues, *(values[position] for position in positions)]
            names = {add_prefix(prefix, queue): queue for queue in known_queues}  # A long name is stored shortened.
            return [(names.get(queue, queue.removeprefix(prefix)), *columns) for queue, *columns in result]
        return result

    def change_together(self, changes: Sequence[Statement]) -> list[int]:
        """Runs statements that name their queues in one transaction, and returns how many rows each has changed."""
        prefix = self.prefix()
        return self._execute_together(
            [(statement, _with_prefix(prefix, statement, values)) for statement, values in changes]
        )

    def prefix(self) -> str:
        """Returns the prefix of this namespace's queues in the database. A worker records its namespace there, and
        any other process only reads. Once the record is found, this sends no more queries."""
        runtime = current()
        if not runtime.workers.checks_database:
            return runtime.workers.database_prefix
        namespace = runtime.namespace()
        cache_key = self._identify_database(), namespace
        if cache_key in _prefixes:
            return _prefixes[cache_key]
        prefix, is_recorded = find_prefix(self._execute, namespace)
        if runtime.runs_jobs and not is_recorded:
            join(self._execute, self._vendor(), namespace)
            prefix, is_recorded = find_prefix(self._execute, namespace)
            if not is_recorded:
                raise BrokerError("another worker has begun to use the database during this transaction")
        may_be_rolled_back = runtime.runs_jobs and self._is_in_transaction()
        if is_recorded and not may_be_rolled_back:
            _prefixes[cache_key] = prefix
        return prefix

    def is_held_back(self) -> bool:
        """Returns whether no flow and no schedule may start from the database because it is a copy, and logs why."""
        database = self._identify_database()
        if not current().workers.checks_database or time.monotonic() < _trusted_until.get(database, 0.0):
            return False

        def execute(statement: str) -> Any:
            return self._execute(statement, (), not statement.startswith("SELECT"))

        if reason := application_store(self._vendor()).claim(execute, setting("environment")):
            log_held_back(reason)
            return True
        _trusted_until[database] = time.monotonic() + ORIGIN_INTERVAL
        return False

    @abstractmethod
    def _execute(self, statement: str, values: Sequence[Any], changes: bool) -> Any:
        """Runs a statement with the stored names of queues, after ``translate_statement``."""

    @abstractmethod
    def _execute_together(self, changes: Sequence[Statement]) -> list[int]:
        """Does what ``_execute`` does for each of these changes, in one transaction."""

    @abstractmethod
    def _identify_database(self) -> Hashable: ...

    @abstractmethod
    def _vendor(self) -> str: ...

    @abstractmethod
    def _is_in_transaction(self) -> bool:
        """Returns whether a statement would join an open transaction."""


@cache
def translate_statement(vendor: str, statement: str) -> str:
    """Rewrites a statement on the table ``results`` for the application's database."""
    for keyword in ("INTO", "FROM", "UPDATE"):
        statement = statement.replace(f"{keyword} results", f"{keyword} {RESULTS}")
    if vendor == "mysql" and _IGNORE_CONFLICTS in statement:
        statement = statement.replace(_IGNORE_CONFLICTS, "").replace("INSERT", "INSERT IGNORE", 1)
    if vendor == "mysql" and _UPDATE_CONFLICTS in statement:
        statement = statement.replace(_UPDATE_CONFLICTS, "ON DUPLICATE KEY UPDATE")
        statement = re.sub(r"\bexcluded\.(\w+)", r"VALUES(\1)", statement)
    return statement


def _with_prefix(prefix: str, statement: str, values: Sequence[Any]) -> Sequence[Any]:
    """Returns a statement's values with the stored names of queues."""
    if not prefix:
        return values
    stored_values = list(values)
    for position in _find_queue_positions(statement):
        stored_values[position] = add_prefix(prefix, values[position])
    return stored_values


@lru_cache(1000)
def _find_queue_positions(statement: str) -> tuple[int, ...]:
    """Returns the positions of those of a statement's values that are names of queues."""
    positions: list[int] = []
    for match in _QUEUE_PLACEHOLDERS.finditer(statement):
        positions += range(statement.count("%s", 0, match.start()), statement.count("%s", 0, match.end()))
    return tuple(positions)
