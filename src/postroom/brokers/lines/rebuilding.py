"""What outlasts a rebuild of the lines, because it cannot be derived from the events: holds and waits for a rate."""

from typing import Final

from postroom.base.policy.key_rules import QUEUE

from .rows import RowSource
from .tree import LineTree

MAX_KEPT_TIMERS: Final = 1_000_000


class EarlierLines:
    """The lines that ``tree`` replaces. A line carries nothing over if the options now name its key otherwise."""

    def __init__(self, source: RowSource, earlier: LineTree, tree: LineTree) -> None:
        self._source = source
        self._earlier = earlier
        self._tree = tree
        self._limits = tree.limits.under(earlier.head.rules)
        old, new = earlier.head.rules, tree.limits.rules
        self._same_levels = {level for level in old.limits if old.fields_of(level) == new.fields_of(level)}

    def copy_timers(self) -> None:
        tree = self._tree
        tree.head.controls_version = self._earlier.head.controls_version  # A key may have been resumed since.
        names = [name for name, _ in self._source.timers(0.0, MAX_KEPT_TIMERS) if name[:1] in self._same_levels]
        self._earlier.rows.load(names)
        tree.limits.load(names)
        for name in (QUEUE, *names):
            before = self._earlier.line(name)
            tree.hold(name, before.held_until)
            interval = before.interval or self._limits.rules.limits[name[:1]].interval
            if interval and before.next_start > tree.now:
                tree.rescale(name, last_start_at=before.next_start - interval)
                tree.line(name).last_start = before.last_start

    def had_rate(self, name: str) -> bool:
        """Returns whether a line's running events have been counted against a rate already."""
        return name[:1] in self._same_levels and self._limits.get(name).interval > 0
