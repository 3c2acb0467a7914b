"""The notifications that one replay of a flow has not taken yet, and the types of their values."""

from collections.abc import Iterator, Sequence
from typing import Any

from postroom.base.system.annotations import without_metadata
from postroom.base.wire.codec import BadBody, Codec, name_of, refuse_unknown
from postroom.base.wire.pydantic_types import decoded_by_pydantic
from postroom.base.wire.values import ANY, may_contain_sets, with_sorted_sets
from postroom.errors import DeclarationError, FlowChanged, PostroomError
from postroom.extensions.results.results import ResultRow

from .journal import Journal


class NotificationType:
    """Decodes the values for a wait of the flow that ``flow`` describes. Raises DeclarationError if ``annotation`` is
    no type that JSON can have."""

    def __init__(self, annotation: Any, flow: str) -> None:
        self.name = name_of(annotation)
        self._codec: Codec[Any] | None = None
        if annotation in (Any, object):
            return
        try:
            self._codec = Codec(annotation)
            self._is_by_pydantic = decoded_by_pydantic(annotation)
            if not self._is_by_pydantic:
                refuse_unknown(annotation)
        except DeclarationError as error:
            raise DeclarationError(f"{flow} cannot wait for a value of the type {self.name}: {error}") from error

    def decode(self, body: bytes) -> Any:
        """Returns the value, whose sets iterate alike in every replay. Raises BadBody."""
        if self._codec is None:
            return ANY.decode(body, "")
        value = self._codec.decode(body)
        if self._is_by_pydantic or may_contain_sets(without_metadata(self._codec.type)):
            return with_sorted_sets(value)
        return value


class Notifications:
    """Gives a replay its notifications in order. ``taken`` has the number of the last one of each name that was taken
    or skipped."""

    def __init__(self, journal: Journal, flow: str) -> None:
        self.taken = dict(journal.record.taken)
        self._journal = journal
        self._flow = f"{flow} {journal.id}"
        self._next_index: dict[str, int] = {}

    def first(self, names: Sequence[str]) -> ResultRow | None:
        """Returns the oldest notification with one of these names that has not been taken."""
        candidates = (next(self._untaken(name), None) for name in names)
        return min(filter(None, candidates), key=lambda candidate: candidate.at, default=None)

    def last_seen(self, name: str) -> int:
        rows = self._journal.history.notifications.get(name)
        return max(rows[-1].item if rows else 0, self.taken.get(name, 0))

    def first_fitting(self, name: str, value_type: NotificationType) -> tuple[int, list[int]]:
        """Returns the number of the first untaken notification whose value fits, and those of the ones before it,
        which it corrects. There must be an untaken one. Raises PostroomError if none fits."""
        problems: dict[int, str] = {}
        for row in self._untaken(name):
            try:
                value_type.decode(row.body)
            except BadBody as error:
                problems[row.item] = self._describe_misfit(name, value_type, error)
                continue
            for problem in problems.values():
                import logging  # A command's --help imports this module.

                logging.getLogger("postroom").warning(
                    "%s. The flow skips this notification, and uses a later one that fits", problem
                )
            return row.item, list(problems)
        # A flow does not retry WrongPayload, and here a retry finds a correction that has arrived meanwhile.
        raise PostroomError(
            f"{problems[max(problems)]}. Send a value that fits, with another notification_id if it had one, or "
            "change the type. Then requeue the flow if it has become a dead letter"
        )

    def take(self, name: str, skipped: Sequence[int], value_type: NotificationType, checkpoint: str) -> Any:
        """Takes the notification that has ended the wait ``checkpoint``, and returns its value. Raises FlowChanged
        if a deploy has given the wait a type that the value does not fit."""
        if skipped:
            self.taken[name] = skipped[-1]
        row = next(self._untaken(name))
        self.taken[name] = row.item
        try:
            return value_type.decode(row.body)
        except BadBody as error:
            raise FlowChanged(
                f"{self._describe_misfit(name, value_type, error)}. The flow has already gone on with this value. "
                "Change the type and requeue the flow, or wait for another value with rewind_flow, or: "
                f"{self._journal.history.rewind_command(checkpoint)}"
            ) from None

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
        return f"the notification {name!r} for {self._flow} does not fit the type {value_type.name}: {error}"
