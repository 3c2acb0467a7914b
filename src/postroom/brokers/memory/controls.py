"""The limits and pauses that are set at run time, in the in-memory broker."""

import heapq
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager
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
        name = control.key, control.setting
        if name in self.rows and self.rows[name].changed_at > control.changed_at:
            return
        self.version += 1
        self.rows.pop(name, None)
        self.rows[name] = structs.replace(control, version=self.version)

    def of_keys(self, keys: Collection[str]) -> list[Control]:
        return [self.rows[key, setting] for key in keys for setting in Setting if (key, setting) in self.rows]


class MemoryControls(ControlStore):
    """``lines`` returns the rows of a queue's lines, and ``wake`` wakes all sessions."""

    def __init__(
        self,
        lock: AbstractContextManager[object],
        lines: Callable[[str], Mapping[str, RowChange]],
        wake: Callable[[], None],
        clock: Callable[[], float],
        closed_until: Callable[[str], float],
    ) -> None:
        self.stored: defaultdict[str, StoredControls] = defaultdict(StoredControls)
        self._lock = lock
        self._lines = lines
        self._wake = wake
        self._clock = clock
        self._closed_until = closed_until

    def change(self, controls: Sequence[Control]) -> None:
        with self._lock:
            for control in controls:
                self.stored[control.queue].change(control)
        self._wake()

    def of_keys(self, queue: str, keys: Collection[str]) -> list[Control]:
        with self._lock:
            return self.stored[queue].of_keys(keys)

    def of_queue(self, queue: str, most: int, after: tuple[str, str] = ("", "")) -> list[Control]:
        position = attrgetter("key", "setting")
        later = (control for control in self._with_values(queue) if position(control) > after)
        return heapq.nsmallest(most, later, key=position)

    def pauses(self, queue: str, most: int) -> list[Control]:
        pauses = (control for control in self._with_values(queue) if control.setting is Setting.PAUSED)
        return heapq.nsmallest(most, pauses, key=attrgetter("changed_at"))

    def with_other_fields(self, queue: str, fields: str, most: int) -> list[Control]:
        of_keys = (control for control in self._with_values(queue) if not control.is_total)
        return [control for control in of_keys if control.fields != fields][:most]

    def queues(self) -> list[str]:
        with self._lock:
            return sorted(queue for queue, controls in self.stored.items() if controls.rows)

    def now(self) -> float:
        return self._clock()

    def queue_closed_until(self, queue: str) -> float:
        with self._lock:
            return self._closed_until(queue)

    def line_row(self, queue: str, name: str) -> bytes | None:
        with self._lock:
            return row.state if (row := self._lines(queue).get(name)) else None

    def timed_lines(self, queue: str, most: int) -> dict[str, bytes]:
        with self._lock:
            timed = [row for row in self._lines(queue).values() if row.timer is not None]
        return {row.key: row.state or b"" for row in heapq.nlargest(most, timed, key=attrgetter("timer"))}

    def _with_values(self, queue: str) -> list[Control]:
        with self._lock:
            controls = self.stored[queue].rows.values()
            return [control for control in controls if control.value is not None]
