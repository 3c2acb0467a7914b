"""Implements ``unique_by``: a line keeps one event of its key, and moves the others to the line of duplicates.

An event is compared with the kept one, its *rival*, when it arrives, and again whenever it returns from a session, as
for a retry. So at most one waits, and an older one never starts after the one that has replaced it. With
``keep="latest"``, the event that is kept starts at the earliest of their due times.
"""

from collections.abc import Sequence
from typing import Final

from msgspec import msgpack

from postroom.base.policy.key_rules import LinePath, Uniqueness, unique_key
from postroom.base.wire import headers as h

from .events import Arrival, ClaimedEvent, EventLookup
from .rows import Deferral, Line, UniqueWinner
from .tree import DUPLICATES, LineTree, leaf

# For each waiting duplicate, these rows store the id of its *winner*, which is the event that was kept instead.
_WINNERS_PREFIX: Final = "w"
_NUMBERS_IN_ROW: Final = 1024
_winners_decoder: Final = msgpack.Decoder(dict[int, str])
_NO_WINNERS: Final = msgpack.encode({})


def make_winner(event: Arrival | ClaimedEvent, uniqueness: Uniqueness, since: float) -> UniqueWinner:
    """Returns the record that a line stores if it keeps this event."""
    key = unique_key(event.headers)
    assert key is not None
    return UniqueWinner(
        number=event.number,
        key=key,
        published=event.published,
        since=since,
        keep=uniqueness.keep,
        id=event.id,
        priority=h.priority(event.headers),
    )


class UniqueKeys:
    """Decides which event of a unique key is kept. Load the kept events into ``events`` before each call."""

    def __init__(self, tree: LineTree, events: EventLookup) -> None:
        self._tree = tree
        self._events = events
        self._unsaved_winner_ids: dict[int, str] = {}  # This round's duplicates, by number.

    def file(self, arrival: Arrival, path: LinePath, uniqueness: Uniqueness) -> bool:
        """Puts an event into its line, or among the duplicates, and restarts the debounce. Returns whether the line
        keeps it."""
        line = self._tree.line(leaf(path))
        self._events.add(arrival)
        event = make_winner(arrival, uniqueness, arrival.ready_at)
        rival = self._find_rival(event, line, path)
        awaits_retry = line.deferral is Deferral.RETRY
        if rival is not None and not awaits_retry and not self._events.has_expired(rival.number, self._tree.now):
            event.since = rival.since
        is_kept = rival is None or self._prevails(event, rival)
        if rival is None:
            self._tree.add(path, event.priority, event.number)
        elif is_kept:
            self._replace(rival, event, path)
        else:
            self._merge_into(rival, event, path)
        if is_kept:
            line.kept = event
        is_retry = h.GENERATION in arrival.headers
        if uniqueness.debounce and not is_retry and line.deferral is not Deferral.RETRY:
            debounce_end = min(arrival.ready_at + uniqueness.debounce, event.since + uniqueness.debounce_max)
            self._tree.defer(leaf(path), Deferral.DEBOUNCE, debounce_end)
        return is_kept

    def find_waiting(self, line: Line) -> UniqueWinner | None:
        """Returns the event that a line keeps, if it can still run and a later one may replace it."""
        kept = line.kept
        if kept is None or kept.keep != "latest" or not self._events.exists(kept.number):
            return None
        return None if self._events.has_expired(kept.number, self._tree.now) else kept

    def start(self, number: int, path: LinePath) -> UniqueWinner | None:
        """Records that an event leaves its line to run. Returns the line's record of it, if it was the kept one."""
        name = leaf(path)
        line = self._tree.line(name)
        event = line.kept
        if event is None or event.number != number:
            return None
        if event.keep == "latest":
            line.kept = None
        if self._tree.limits.get(name).at_once != 1:
            line.started = event
        return event

    def take_back(self, event: UniqueWinner, path: LinePath, due_at: float) -> int | None:
        """Compares an event that returns from a session, and is due at ``due_at``, with those that have come since.
        Returns the priority at which it waits again, or None if it has been replaced."""
        line = self._tree.line(leaf(path))
        if line.kept is not None and line.kept.number == event.number:
            return line.kept.priority
        if line.kept is not None:
            self._events.load([event.number, line.kept.number])
        if not self._events.exists(event.number):
            return None
        if line.started is not None and _supersedes(line.started, event):
            self.discard(event.number, line.started.id)
            return None
        rival = self._find_rival(event, line, path)
        if rival is not None and self._prevails(rival, event):
            self._merge_into(rival, event, path)
            self.bring_forward(path, due_at)
            return None
        if rival is not None:
            event.priority = max(event.priority, rival.priority)
            if self._remove(rival.number, path):
                self.discard(rival.number, event.id)
        if rival is not None or line.kept is None:
            line.kept = event
        return event.priority

    def bring_forward(self, path: LinePath, due_at: float) -> None:
        """Lets a delayed event start at ``due_at`` if that is earlier, unless it awaits a retry."""
        line = self._tree.line(leaf(path))
        if line.deferral is Deferral.RETRY and line.kept is not None and line.kept.keep == "latest":
            self._events.load([line.kept.number])
            if h.GENERATION not in self._events.headers(line.kept.number):
                self._tree.open_by(leaf(path), line.kept.number, min(due_at, line.deferred_until))

    def _find_rival(self, event: UniqueWinner, line: Line, path: LinePath) -> UniqueWinner | None:
        """Returns the event that the line keeps for the same key. Forgets one that has been cancelled."""
        rival = line.kept
        if rival is None:
            return None
        if not self._events.exists(rival.number):
            self._remove(rival.number, path)
            line.kept = None
            return None
        if rival.key != event.key:
            return None
        return rival

    def _prevails(self, later: UniqueWinner, earlier: UniqueWinner) -> bool:
        """Returns whether the event that has come to its line ``later`` is kept. An expired one displaces none."""
        if self._events.has_expired(later.number, self._tree.now):
            return False
        if self._events.has_expired(earlier.number, self._tree.now):
            return True
        return later.keep == "latest" and later.published >= earlier.published

    def _replace(self, rival: UniqueWinner, event: UniqueWinner, path: LinePath) -> None:
        """Gives an event the position of its waiting rival, or a new one if its own priority is higher. A rival that
        is held, or deep in a long line, stays."""
        fifos = self._tree.fifos(leaf(path))
        priority = fifos.find_priority(rival.number)
        if priority is None:
            self._tree.add(path, event.priority, event.number)
            return
        self._stop_awaiting_retry(rival.number, path)
        self.discard(rival.number, event.id)
        fifos.replace(priority, rival.number, event.number)
        own_priority = event.priority
        event.priority = priority
        self._raise_priority(event, own_priority, path)

    def _merge_into(self, winner: UniqueWinner, duplicate: UniqueWinner, path: LinePath) -> None:
        """Discards a duplicate. The winner inherits its priority if that is higher."""
        self.discard(duplicate.number, winner.id)
        self._raise_priority(winner, duplicate.priority, path)

    def _raise_priority(self, event: UniqueWinner, priority: int, path: LinePath) -> None:
        fifos = self._tree.fifos(leaf(path))
        current_priority = fifos.find_priority(event.number)
        event.priority = max(event.priority, priority)
        if current_priority is not None and current_priority < priority:
            fifos.remove(current_priority, event.number)
            fifos.append(priority, event.number)

    def _remove(self, number: int, path: LinePath) -> bool:
        """Takes a waiting event out of its line, and returns whether it was found."""
        fifos = self._tree.fifos(leaf(path))
        priority = fifos.find_priority(number)
        if priority is None:
            return False
        self._stop_awaiting_retry(number, path)
        fifos.remove(priority, number)
        self._tree.change_count(path, -1)
        return True

    def _stop_awaiting_retry(self, number: int, path: LinePath) -> None:
        """Opens the line if it is closed for the retry of this event."""
        line = self._tree.line(leaf(path))
        if line.deferral is Deferral.RETRY and line.retrying == number:
            self._tree.end_deferral(line)

    # The duplicates

    def discard(self, number: int, winner: str = "") -> None:
        """Appends an event to the duplicates. ``winner`` is the id of the event that is kept instead."""
        self._tree.fifos(DUPLICATES).append(0, number)
        self._tree.head.duplicates += 1
        if winner:
            self._unsaved_winner_ids[number] = winner

    def pop_duplicates(self, limit: int) -> dict[int, str]:
        """Removes up to ``limit`` duplicates, and returns the ids of their winners by their numbers."""
        numbers = []
        for _ in range(min(limit, self._tree.head.duplicates)):
            number = self._tree.fifos(DUPLICATES).pop(0)
            assert isinstance(number, int)
            numbers.append(number)
        self._tree.head.duplicates -= len(numbers)
        self._load_winners([number for number in numbers if number not in self._unsaved_winner_ids])
        winner_ids = {}
        for number in numbers:
            if number in self._unsaved_winner_ids:
                winner_ids[number] = self._unsaved_winner_ids.pop(number)
            else:
                winner_ids[number] = self._stored_winners(number).pop(number, "")
        return winner_ids

    def store_winners(self) -> None:
        """Moves the winners of the duplicates that nobody has taken in this round into rows."""
        self._load_winners(list(self._unsaved_winner_ids))
        for number, winner in self._unsaved_winner_ids.items():
            self._stored_winners(number)[number] = winner
        self._unsaved_winner_ids.clear()

    def _load_winners(self, numbers: Sequence[int]) -> None:
        self._tree.rows.load(map(_winners_row_key, numbers))

    def _stored_winners(self, number: int) -> dict[int, str]:
        return self._tree.rows.get(_winners_row_key(number), _winners_decoder, _NO_WINNERS)


def _supersedes(event: UniqueWinner, other: UniqueWinner) -> bool:
    """Returns whether these are two events with the same key, of which the first is not the older one."""
    return event.number != other.number and event.key == other.key and event.published >= other.published


def _winners_row_key(number: int) -> str:
    return f"{_WINNERS_PREFIX}{number // _NUMBERS_IN_ROW}"
