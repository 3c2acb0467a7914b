"""The checkpoints of a flow, and which of them belongs to each call in a replay.

A checkpoint is named after its operation and numbered: ``charge``, ``charge#2``, and after the fifth restart
``charge@5``. Sleeps and waits are matched by that name alone. A step is matched by its function and its arguments, so
a deploy can add a step anywhere. Where a change could make a finished step run again, the replay is refused.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from functools import cached_property, lru_cache
from typing import Any, Final

import msgspec

from postroom.errors import FlowChanged
from postroom.extensions.results.results import Row

from .fingerprint import Details, Source, details_in, digest_of, field_hashes, same_fields, source_in
from .fingerprint import first_version_digest_of as old_digest_of
from .functions import exists
from .record import NOTIFIED

ONCE: Final = "!"
"""The prefix of the rows that ``Run.once`` commits in the application's transaction."""
NAMED: Final = "="
"""The prefix of the identity of a step that has a name of its own."""

_NUMBERED: Final = re.compile(r"(.*?)(?:#(\d+))?")
_is_findable: Final = lru_cache(1000)(exists)


class StepCall:
    """A call of a step. ``base`` begins the name of its checkpoint. ``old_arguments`` returns what an earlier version
    has hashed for it."""

    def __init__(self, base: str, identity: str, arguments: Any, old_arguments: Callable[[], Any]) -> None:
        self.base = base
        self.identity = identity
        self.location = identity.partition(" ")[0]
        self.digest = digest_of(arguments)
        self._arguments = arguments
        self._old_arguments = old_arguments

    @cached_property
    def fields(self) -> dict[str, str]:
        return field_hashes(self._arguments)

    def source(self, seed: str = "", children: str = "") -> Source:
        """Returns the description to store. Call it before the step runs, which may change its arguments."""
        findable = ":" in self.location and _is_findable(self.location)
        details = msgspec.json.encode(Details(self.fields, findable, seed, children)).decode()
        path = self.location if findable and "<" not in self.location else ""
        return Source(path, self.digest, self.identity, "", details)

    def has_function_of(self, source: Source) -> bool:
        if self.identity.startswith(NAMED):
            return True
        if source.identity is None:  # it is known by its name and position alone, unless it has a path
            return source.path in ("", self.location) or ":" not in self.location
        return source.identity == self.identity

    def has_moved_from(self, source: Source) -> bool:
        """Returns whether the checkpoint's function is gone, and this one differs only in its module."""
        before = (source.identity or source.path).partition(":")[2]
        now = (self.location if source.identity is None else self.identity).partition(":")[2]
        return before == now and not exists(source.location)

    def has_arguments_of(self, source: Source, text: str) -> bool:
        if source.identity is None:
            return source.digest == old_digest_of(self._old_arguments())
        return bool(self.digest and self.digest == source.digest) or same_fields(details_in(text).fields, self.fields)


class History:
    """The rows of one turn of a flow. ``label`` names the flow in errors."""

    def __init__(self, label: str, rows: Iterable[Row], turn: int) -> None:
        self._label = label
        self._suffix = f"@{turn}" if turn else ""
        self.rows: dict[tuple[str, int], Row] = {}
        self.notifications: defaultdict[str, list[Row]] = defaultdict(list)
        """The notifications of each name, in the order of their arrival."""
        self.obsolete: set[str] = set()
        """The steps that earlier turns have left behind."""
        self.latest = 0.0
        self._unvisited: defaultdict[str, dict[str, Row]] = defaultdict(dict)
        self._unvisited_names: set[str] = set()
        self._highest: Counter[str] = Counter()
        self._by_identity: Counter[str | None] = Counter()
        self._called: Counter[str] = Counter()
        self._has_checked_functions = False
        for row in sorted(rows, key=lambda row: (len(row.step), row.step, row.item)):
            if row.step.startswith(NOTIFIED):
                self.notifications[row.step.removeprefix(NOTIFIED)].append(row)
            elif row.step.startswith(ONCE) or not row.step:
                continue
            elif not row.step.endswith(self._suffix):
                self.obsolete.add(row.step)
            elif row.item:
                self.rows[row.step, row.item] = row
            else:
                self.add(row)
                self._unvisited_names.add(row.step)
                if row.source:
                    self._unvisited[self._parse(row.step)[0]][row.step] = row

    def add(self, row: Row) -> None:
        """Adds or replaces the checkpoint of an operation."""
        if row.source and (row.step, 0) not in self.rows:
            base, number = self._parse(row.step)
            self._highest[base] = max(self._highest[base], number)
            self._by_identity[source_in(row.source).identity] += 1
        self.rows[row.step, 0] = row
        self.latest = max(self.latest, row.at)

    def _parse(self, name: str) -> tuple[str, int]:
        found = _NUMBERED.fullmatch(name.removesuffix(self._suffix))
        assert found is not None
        return found[1], int(found[2] or 1)

    def _name(self, base: str, number: int) -> str:
        return (base if number == 1 else f"{base}#{number}") + self._suffix

    @property
    def is_replaying(self) -> bool:
        """Whether an earlier run has got further than this one has so far."""
        return bool(self._unvisited_names)

    def next_named(self, base: str) -> tuple[str, Row | None]:
        """Returns the name of the next sleep, wait or patch with this base, and its checkpoint if it has one."""
        while True:
            self._called[base] += 1
            name = self._name(base, self._called[base])
            row = self.rows.get((name, 0))
            if row is None or not row.source:  # otherwise it belongs to a function with the name ``sleep``
                self._unvisited_names.discard(name)
                return name, row

    def next_step(self, call: StepCall) -> tuple[str, Row | None]:
        """Returns the name of a step, and its checkpoint if it has one. Raises FlowChanged."""
        candidates = self._unvisited.get(call.base)
        row = self._match(call, candidates.values()) if candidates else None
        if row is not None and candidates:
            del candidates[row.step]
            self._unvisited_names.discard(row.step)
            return row.step, row
        self.refuse_renamed()
        number = self._highest[call.base] + 1
        while (self._name(call.base, number), 0) in self.rows:
            number += 1
        return self._name(call.base, number), None

    def _match(self, call: StepCall, candidates: Iterable[Row]) -> Row | None:
        changed: list[Row] = []
        others: list[tuple[Row, Source]] = []
        for row in candidates:
            source = source_in(row.source)
            if not call.has_function_of(source):
                others.append((row, source))
            elif call.has_arguments_of(source, row.source):
                return row
            else:
                changed.append(row)
        unclear: list[Row] = []
        for row, source in others:
            if source.location == call.location or (source.identity and not details_in(row.source).findable):
                unclear.append(row)
            elif call.has_moved_from(source):
                if call.has_arguments_of(source, row.source):
                    return row
                changed.append(row)
        self._refuse_any(
            changed,
            "has run with other arguments. What can change, such as the time or the rows of a query, belongs in a "
            "step, and a step must not modify its arguments. "
            "If the code has changed, give this step the old arguments, or put the change under run.patched",
        )
        self._refuse_any(
            unclear,
            "has run, and it is unclear whether the function here is the same one. Undo the change, or give the new "
            "step a name of its own with run.options(name=…)",
        )
        return None

    def refuse_renamed(self) -> None:
        """Raises FlowChanged if the function of a checkpoint that no call has matched is gone. The operation that is
        about to start could be the same step under a new name."""
        if self._has_checked_functions:
            return
        for rows in self._unvisited.values():
            for row in rows.values():
                source = source_in(row.source)
                was_findable = bool(source.path) or details_in(row.source).findable
                if was_findable and not exists(source.location):
                    self._refuse_any(
                        [row],
                        f"has run, and there is no function {source.location} any more. Give it this name again "
                        f"until the flows that have run it have ended, or call it with "
                        f"run.options(name={self._parse(row.step)[0]!r}), and requeue this flow",
                    )
        self._has_checked_functions = True

    def _refuse_any(self, rows: Sequence[Row], why: str) -> None:
        if rows:
            raise FlowChanged(f"{self._label} cannot go on: step {rows[0].step!r} {why}")

    def occurrence(self, call: StepCall) -> int:
        """Returns how many checkpoints a call's function has. It stays the same until the call has one too."""
        return self._by_identity[call.identity]
