"""Keeps a session's lines between rounds, and decides when they must be built again."""

from typing import Final

from msgspec import structs

from postroom.base.policy.key_rules import KeyRules

from .controls import LineLimits
from .filing import Filer
from .lines import Lines
from .rows import Head, decode_head
from .store import LineStore, RoundStart

CLOCK_SET_BACK: Final = 60.0
"""Seconds by which the broker's clock must have been set back for the timers to be discarded."""


class LinesCache:
    """Keeps ``lines`` and their stored ``version`` from one round to the next, and loads or builds them again."""

    def __init__(self, store: LineStore, filer: Filer, rules: KeyRules, *, is_stopping: bool) -> None:
        self.lines: Lines | None = None
        self.version: int | None = None
        self._store = store
        self._filer = filer
        self._rules = rules
        self._is_stopping = is_stopping
        self._limits = LineLimits(store, rules, version=0)

    def change(self, rules: KeyRules, *, is_stopping: bool) -> None:
        if rules != self._rules or is_stopping != self._is_stopping:
            self.lines = None
        self._rules = rules
        self._is_stopping = is_stopping

    def open(self, start: RoundStart, cached_lines: Lines | None) -> Lines | None:
        """Returns the current lines, which are built again if necessary, or None if this session must step aside."""
        if start.has_foreign:
            return None
        lines = self._load(start, cached_lines)
        if lines is None or start.now < lines.head.saved_at - CLOCK_SET_BACK:
            return self._rebuild(start, outdated_lines=None)
        # While the code of two deploys runs, the newest subscriber's rules decide which lines there are.
        if self._store.holder == max(start.subscribers, default=None):
            rules = self._rules
            if rules.total is not None and lines.head.rules == structs.replace(rules, total=None):
                lines.head.rules = rules  # A total that a deploy adds changes no line.
            if rules.cost_rate is not None and lines.head.rules == rules.without_costs():
                lines.head.rules = rules  # Nor does a cost rate, which a worker of release 0.11 keeps removing.
            if lines.head.rules != rules:
                return self._rebuild(start, outdated_lines=lines)
        if not start.holders.issubset(lines.head.holders):  # A session has taken events without the lines.
            return self._rebuild(start, outdated_lines=lines)
        lines.begin(start.now)
        return lines

    def _load(self, start: RoundStart, cached_lines: Lines | None) -> Lines | None:
        """Returns the cached lines if they are current, or else the stored ones. Returns None if there are none."""
        # A session that has kept taking events has missed no deletion of controls, so it can keep the unchanged ones.
        if cached_lines is not None and not self._is_stopping and self._limits.version < start.controls_version:
            self._limits.advance_to(start.controls_version)
        if cached_lines is None or start.version != self.version:
            head = decode_head(start.head)
        elif cached_lines.limits.version != start.controls_version:
            head = cached_lines.head
        else:
            return cached_lines
        if head is None:
            return None
        # A stopping session must follow the rules of those that take events, which may be newer than its own.
        rules = head.rules if self._is_stopping else self._rules
        return self._make_lines(rules, head, start)

    def _rebuild(self, start: RoundStart, outdated_lines: Lines | None) -> Lines | None:
        """Returns new lines that know the events which sessions hold. Returns None if this one is no subscriber."""
        if self._store.holder not in start.subscribers:
            return None
        lines = self._make_lines(self._rules, None, start)
        lines.begin(start.now)
        lines.inherit(self._filer.add_missing_keys(self._store.claims(), self._rules), outdated_lines)
        self._filer.has_arrivals = True
        return lines

    def _make_lines(self, rules: KeyRules, head: Head | None, start: RoundStart) -> Lines:
        if self._limits.rules != rules or self._limits.version != start.controls_version:
            self._limits = LineLimits(self._store, rules, start.controls_version)
        return Lines(self._store, self._limits, head, self._store.retry_check)
