"""Carries holds and waits for a rate over to rebuilt lines, because they cannot be derived from the events."""

from typing import Final

from postroom.base.policy.key_rules import QUEUE

from .rows import RowSource
from .tree import LineTree

MAX_KEPT_TIMERS: Final = 1_000_000


class EarlierLines:
    """The lines from before a rebuild. A line carries nothing over if its key now consists of other fields."""

    def __init__(self, source: RowSource, old_tree: LineTree, new_tree: LineTree) -> None:
        self._source = source
        self._old_tree = old_tree
        self._new_tree = new_tree
        self._old_limits = new_tree.limits.with_rules(old_tree.head.rules)
        old_rules = old_tree.head.rules
        new_rules = new_tree.limits.rules
        self._unchanged_levels = {
            level for level in old_rules.limits if old_rules.fields_of(level) == new_rules.fields_of(level)
        }

    def copy_timers(self) -> None:
        """Copies each line's hold to the new tree, and converts its wait for the old rate to the new rate."""
        new_tree = self._new_tree
        new_tree.head.controls_version = self._old_tree.head.controls_version  # A key may have been resumed since.
        names = [name for name, _ in self._source.timers(0.0, MAX_KEPT_TIMERS) if name[:1] in self._unchanged_levels]
        self._old_tree.rows.load(names)
        new_tree.limits.load(names)
        for name in (QUEUE, *names):
            old_line = self._old_tree.line(name)
            new_tree.hold(name, old_line.held_until)
            interval = old_line.interval or self._old_limits.rules.limits[name[:1]].interval
            if interval and old_line.next_start > new_tree.now:
                new_tree.rescale(name, last_start_at=old_line.next_start - interval)
            new_tree.rescale_cost(name, old_line)
            if old_line.paced_until > new_tree.now:
                new_tree.line(name).last_start = old_line.last_start

    def had_rate(self, name: str) -> bool:
        """Returns whether a line's running events have been counted against a rate already."""
        return name[:1] in self._unchanged_levels and self._old_limits.get(name).interval > 0
