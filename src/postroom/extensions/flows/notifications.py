"""The notifications that one replay of a flow has not taken yet."""

import heapq
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Any
lazy import logging

from postroom.base.wire import headers as h
from postroom.base.wire.codec import BadBody
from postroom.errors import FlowChanged
from postroom.extensions.results.results import ResultRow

from .journal import Journal
from .notification_values import NotificationType
from .record import NOTIFIED, TakenNotification


class Notifications:
    """Gives a replay its notifications in order. ``taken`` has the number of the last one of each name that was taken
    or skipped."""

    def __init__(self, journal: Journal, flow: str) -> None:
        self.taken = dict(journal.record.taken)
        self._journal = journal
        self._flow = f"{flow} {journal.id}"
        self._next_index: dict[str, int] = {}
        self._types: list[NotificationType] = []  # An annotation need not be hashable.

    def type_for(self, annotation: Any, flow: str) -> NotificationType:
        """Returns the type for a wait. A loop gets the same one each time, because building it takes longer than
        replaying the wait. Raises DeclarationError."""
        for value_type in self._types:
            if value_type.annotation == annotation:
                return value_type
        self._types.append(NotificationType(annotation, flow))
        return self._types[-1]

    def last_seen(self, name: str) -> int:
        rows = self._journal.history.notifications.get(name)
        return max(rows[-1].item if rows else 0, self.taken.get(name, 0))

    def first_fitting(
        self, names: Sequence[str], value_type: NotificationType, until: float | None
    ) -> tuple[TakenNotification | None, str]:
        """Returns the oldest untaken notification with one of these names whose value fits, or None. It also returns
        why the latest one before it does not fit, or an empty string. ``until`` is the wait's deadline."""
        skipped: defaultdict[str, list[int]] = defaultdict(list)
        problem = ""
        for row in heapq.merge(*map(self._untaken, dict.fromkeys(names)), key=lambda row: row.at):
            name = row.step.removeprefix(NOTIFIED)
            try:
                self._decode(row, value_type)
            except BadBody as error:
                skipped[name].append(row.item)
                problem = self._describe_misfit(name, value_type, error)
            else:
                return TakenNotification(name, row.item, until, skipped[name]), problem
        if problem:
            logging.getLogger("postroom").warning(
                "%s keeps waiting, because %s. Send a value that fits, with another notification_id if it had one",
                self._flow,
                problem,
            )
        return None, problem

    def take(self, name: str, skipped: Sequence[int], value_type: NotificationType, checkpoint: str) -> Any:
        """Takes the notification that has ended the wait ``checkpoint``, and returns its value. Raises FlowChanged
        if a deploy has given the wait a type that the value does not fit."""
        if skipped:
            self.taken[name] = skipped[-1]
        row = next(self._untaken(name))
        self.taken[name] = row.item
        try:
            return self._decode(row, value_type)
        except BadBody as error:
            raise FlowChanged(
                f"{self._flow} cannot continue: {self._describe_misfit(name, value_type, error)}. The flow has "
                "already gone on with this value. Change the type and requeue the flow, or wait for another value "
                "with rewind_flow, or: "
                f"{self._journal.history.rewind_command(checkpoint)}"
            ) from None

    def _decode(self, row: ResultRow, value_type: NotificationType) -> Any:
        """Returns a notification's value. A flow that release 0.11 has begun expects plain JSON. Raises BadBody."""
        start = self._journal.record.event
        _, _, note = row.source.partition("\n")
        return value_type.decode(row.body, note if start is not None and h.TYPED_FLOW in start.headers else "")

    def _untaken(self, name: str) -> Iterator[ResultRow]:
        rows = self._journal.history.notifications.get(name, ())
        taken = self.taken.get(name, 0)
        discarded = self._journal.record.discarded
        for index in range(self._next_index.get(name, 0), len(rows)):
            if rows[index].item <= taken:
                self._next_index[name] = index + 1
            elif (name, rows[index].item) not in discarded:
                yield rows[index]

    def _describe_misfit(self, name: str, value_type: NotificationType, error: BadBody) -> str:
        return f"the notification {name!r} does not fit the type {value_type.name}: {error}"
