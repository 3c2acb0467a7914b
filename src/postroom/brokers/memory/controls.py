"""The limits and pauses that are set at run time, in the in-memory broker."""

import heapq
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager
from itertools import product
from operator import attrgetter

from msgspec import structs

from postroom.base.policy.controls import Control, Setting
from postroom.brokers.interface.controls import ControlStore
from postroom.brokers.lines.rows import RowChange


class StoredControls:
    """The controls of one queue, by key and setting, in the order of their versions."""

    def __init__(self) -> None:
        self.rows: dict[tuple[str, Setting], Control] = {}
        self.version = 0

    def change(self, control: Control) -> None:
        """Stores a control with the next version, unless the same setting has been changed more recently."""
        row_key = control.key, control.setting
        if row_key in self.rows and self.rows[row_key].changed_at > control.changed_at:
            return
        self.version += 1
        self.rows.pop(row_key, None)  # The new row must be the last one.
        self.rows[row_key] = structs.replace(control, version=self.version)

    def of_keys(self, keys: Collection[str]) -> list[Control]:
        return [self.rows[row_key] for row_key in product(keys, Setting) if row_key in self.rows]


class MemoryControls(ControlStore):
    """Stores the controls of all queues of a ``MemoryBroker``.

    Args:
        lock: The broker's lock.
        get_line_rows: Returns the rows of a queue's lines.
        wake: Wakes all sessions.
        clock: Returns the broker's time.
        closed_until: Returns when a queue's pause or hold ends.
    """

    def __init__(
        self,
        lock: AbstractContextManager[object],
        get_line_rows: Callable[[str], Mapping[str, RowChange]],
        wake: Callable[[], None],
        clock: Callable[[], float],
        closed_until: Callable[[str], float],
    ) -> None:
        self.by_queue: defaultdict[str, StoredControls] = defaultdict(StoredControls)
        self._lock = lock
        self._get_line_rows = get_line_rows
        self._wake = wake
        self._clock = clock
        self._closed_until = closed_until

    def change(self, controls: Sequence[Control]) -> None:
        with self._lock:
            for control in controls:
                self.by_queue[control.queue].change(control)
        self._wake()

    def of_keys(self, queue: str, keys: Collection[str]) -> list[Control]:
        with self._lock:
            return self.by_queue[queue].of_keys(keys)

    def of_queue(self, queue: str, most: int, after: tuple[str, str] = ("", "")) -> list[Control]:
        position = attrgetter("key", "setting")
        later_controls = (control for control in self._list_overrides(queue) if position(control) > after)
        return heapq.nsmallest(most, later_controls, key=position)

    def pauses(self, queue: str, most: int) -> list[Control]:
        pauses = (control for control in self._list_overrides(queue) if control.setting is Setting.PAUSED)
        return heapq.nsmallest(most, pauses, key=attrgetter("changed_at"))

    def with_other_fields(self, queue: str, fields: str, most: int) -> list[Control]:
        key_controls = (control for control in self._list_overrides(queue) if not control.is_total)
        return [control for control in key_controls if control.fields != fields][:most]

    def queues(self) -> list[str]:
        with self._lock:
            return sorted(queue for queue, controls in self.by_queue.items() if controls.rows)

    def now(self) -> float:
        return self._clock()

    def queue_closed_until(self, queue: str) -> float:
        with self._lock:
            return self._closed_until(queue)

    def line_row(self, queue: str, name: str) -> bytes | None:
        with self._lock:
            row = self._get_line_rows(queue).get(name)
        if row is None:
            return None
        return row.state

    def timed_lines(self, queue: str, most: int) -> dict[str, bytes]:
        with self._lock:
            timed_rows = [row for row in self._get_line_rows(queue).values() if row.timer is not None]
        return {row.key: row.state or b"" for row in heapq.nlargest(most, timed_rows, key=attrgetter("timer"))}

    def _list_overrides(self, queue: str) -> list[Control]:
        """Returns the queue's controls, except those that have restored the declared setting."""
        with self._lock:
            controls = self.by_queue[queue].rows.values()
            return [control for control in controls if control.value is not None]
