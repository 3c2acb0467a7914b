"""Implements ``order_by``: the events of a key run one at a time, in the order of delivery."""

from collections import Counter, deque
from collections.abc import Callable, Iterable
from itertools import chain

from postroom.base.wire import headers as h
from postroom.core.consumer.state.in_flight import InFlightEvent
from postroom.core.consumer.timers import Timers


class KeyOrder:
    """Keeps a line of events for each key. ``on_turn`` is called with an event when it may run, and again for each
    retry. ``on_retrying`` is called when the number of events awaiting a retry changes. An event without a key, which
    only a foreign program publishes, may run at once."""

    def __init__(self, on_turn: Callable[[InFlightEvent], None], on_retrying: Callable[[], None]) -> None:
        self._on_turn = on_turn
        self._on_retrying = on_retrying
        self._lines: dict[str, deque[InFlightEvent]] = {}  # the first of each key may run
        self._timers = Timers()

    @property
    def retrying(self) -> list[InFlightEvent]:
        """The events that await a retry at the head of their line."""
        return [self._lines[key][0] for key in self._timers]

    def events(self) -> Iterable[InFlightEvent]:
        """Returns the events of all lines."""
        return chain.from_iterable(self._lines.values())

    def count_by_key(self) -> Counter[str]:
        """Counts the events in the line of each key."""
        return Counter({key: len(events) for key, events in self._lines.items()})

    def receive(self, event: InFlightEvent) -> None:
        """Appends the event to its key's line, and lets it run if it is the first or has no key."""
        key = h.key(event.delivery.message.headers)
        if key is None:
            self._on_turn(event)
        elif key in self._lines:
            self._lines[key].append(event)
        else:
            self._lines[key] = deque((event,))
            self._on_turn(event)

    def finish(self, event: InFlightEvent) -> None:
        """Removes a finished or buried event, and lets the next event of its key run."""
        if self.remove_head(event):
            followers = self._lines.get(h.key(event.delivery.message.headers) or "")
            if followers:
                self._on_turn(followers[0])

    def remove(self, event: InFlightEvent) -> None:
        """Takes a cancelled event out of its line. If it is the first, it keeps blocking the line until
        ``finish``."""
        key = h.key(event.delivery.message.headers) or ""
        events = self._lines.get(key, deque())
        if event not in events:
            return
        if events[0] is not event:
            events.remove(event)
        else:  # It may have waited for a retry.
            self._timers.cancel(key)

    def delay(self, event: InFlightEvent, seconds: float) -> None:
        """Gives the first event of a line another turn in ``seconds``. Later events of its key keep waiting."""
        key = h.key(event.delivery.message.headers)
        assert key is not None

        def on_due() -> None:
            self._on_turn(event)
            self._on_retrying()

        self._timers.at(key, seconds, on_due)
        self._on_retrying()

    def withdraw(
        self, waiting: list[InFlightEvent], predicate: Callable[[InFlightEvent], bool]
    ) -> list[InFlightEvent]:
        """Removes and returns the unstarted events that ``predicate`` selects, each key's in order. ``waiting`` are
        the selected events that were free to run. The result also has those that await a retry or wait behind another
        event."""
        unstarted_heads = {*waiting, *self.retrying}
        withdrawn_events = [event for event in waiting if h.key(event.delivery.message.headers) is None]
        for key, events in list(self._lines.items()):
            if not predicate(events[0]):
                continue
            self._timers.cancel(key)
            if events[0] in unstarted_heads:
                del self._lines[key]
            else:
                self._lines[key] = deque((events.popleft(),))
            withdrawn_events += events
        return withdrawn_events

    def remove_head(self, event: InFlightEvent) -> bool:
        """Removes the event from the head of its line, without starting the next. Returns False if it is not at the
        head, as after a lost connection."""
        key = h.key(event.delivery.message.headers)
        if key is None:
            return False
        events = self._lines.get(key)
        if not events or events[0] is not event:
            return False
        events.popleft()
        if not events:
            del self._lines[key]
        return True

    def clear(self) -> None:
        self._timers.cancel(*self._timers)
        self._lines.clear()
