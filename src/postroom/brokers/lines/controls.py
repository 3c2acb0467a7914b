"""The limits that are in force for each line: the declared ones, unless a control replaces them."""

from collections.abc import Iterable
from typing import Final

from msgspec import structs

from postroom.base.policy.controls import COST_RATES, Control, Setting
from postroom.base.policy.key_rules import QUEUE, KeyRules, StartLimits

from .rows import MAX_CACHED
from .store import LineStore

MAX_CHANGES: Final = 2000
"""The number of changed controls that one round applies."""


class LineLimits:
    """Reads controls when their lines are needed, and caches them. It is valid while ``version`` is the highest
    version among the queue's controls. A queue without controls has the version 0, and costs no query."""

    def __init__(self, source: LineStore, rules: KeyRules, version: int) -> None:
        self.rules = rules
        self.version = version
        self._source = source
        self._declared_by_level = rules.limits
        self._cache: dict[str, StartLimits] = {}

    def get(self, name: str) -> StartLimits:
        """Returns the limits of a line."""
        if not self.version:
            return self._declared_by_level[name[:1]]
        if name not in self._cache:
            self.load([name])
        return self._cache.get(name) or self._declared_by_level[name[:1]]

    def with_rules(self, rules: KeyRules) -> LineLimits:
        """Returns the limits that the same controls give under other rules."""
        return LineLimits(self._source, rules, self.version)

    def load(self, names: Iterable[str]) -> None:
        """Reads the controls of these lines with one query."""
        uncached_names = self.find_uncached(names)
        if not uncached_names:
            return
        uncached_names |= self.find_uncached([QUEUE])
        controls = self._source.controls({name[1:] for name in uncached_names})
        for name in uncached_names:
            self._cache[name] = self._declared_by_level[name[:1]]
        for control in controls:
            line = control.line_in(self.rules)
            if line is not None and line in uncached_names:
                self._cache[line] = self._apply_control(self._cache[line], control)

    def find_uncached(self, names: Iterable[str]) -> set[str]:
        """Returns the lines whose limits need a query."""
        if not self.version:
            return set()
        levels = (QUEUE, self.rules.key_level)
        return {name for name in names if name not in self._cache and name[:1] in levels}

    def changes_since(self, version: int) -> tuple[list[Control], int]:
        """Returns the next controls that have changed since a version, and the version that they lead to."""
        page = self._source.changed_controls(version, MAX_CHANGES)
        changes = [control for control in page if control.version <= self.version]
        if len(changes) == MAX_CHANGES:
            return changes, changes[-1].version
        return changes, self.version

    def advance_to(self, version: int) -> None:
        """Moves on to a later version, and drops the cached limits of the keys whose controls have changed."""
        changes = self._source.changed_controls(self.version, MAX_CHANGES)
        self.version = version
        if len(changes) == MAX_CHANGES:
            self._cache.clear()
            return
        # Even a control that has no effect under these rules may have overwritten one that had.
        for control in changes:
            if control.is_total:
                self._cache.pop(QUEUE, None)
            elif self.rules.key_level is not None:
                self._cache.pop(self.rules.key_level + control.key, None)

    def trim(self) -> None:
        """Empties the cache if it has grown too large."""
        if len(self._cache) > MAX_CACHED:
            self._cache.clear()

    def _apply_control(self, limits: StartLimits, control: Control) -> StartLimits:
        if control.value is None:
            return limits
        if control.setting is Setting.PAUSED:
            return structs.replace(limits, is_paused=True)
        if self.rules.ignores_limits:
            return limits
        if control.setting in (Setting.LIMIT, Setting.TOTAL_LIMIT):
            return structs.replace(limits, at_once=int(control.value))
        if control.setting in COST_RATES:
            assert self.rules.cost_rate is not None  # Otherwise the control has no line.
            return structs.replace(limits, cost_rate=structs.replace(self.rules.cost_rate, interval=control.value))
        return structs.replace(limits, interval=control.value)
