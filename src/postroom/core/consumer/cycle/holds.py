"""Carries out ``Retry(hold=True)``: the other events of a key, or of a queue, wait as long as the retry.

A ``HoldingSession`` keeps them from all consumers, so this one only gives back what it has prefetched. On
RabbitMQ this consumer keeps the hold itself, and leaves the events in the broker, which limits how long they may be
in hand: it postpones those of a held key, and unsubscribes from a held queue.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final

from postroom.base.policy.key_rules import QUEUE, KeyRules
from postroom.brokers.session import HoldingSession, Session
from postroom.core.consumer.processes.executors import Executors
from postroom.core.consumer.queue_state import QueueState
from postroom.core.consumer.recording.log import format_run_time
from postroom.core.consumer.state.in_flight import InFlightEvent, InFlightState
from postroom.core.consumer.timers import Timers
from postroom.core.executor.protocol import Done, Failed

from .settlement import Settlement

log = logging.getLogger("postroom")

MIN_DELAY: Final = 0.001  # seconds; a hold that ends sooner postpones no event
IN_HAND_SHARE: Final = 1 / 3
"""The events of a held ordering key stay in hand, so its hold lasts at most this part of the broker's timeout."""


class Holds:
    """The holds that one consumer knows of. It calls ``unsubscribe`` with a queue that it holds itself, and
    ``subscribe`` when that hold ends. ``executors`` is None if handlers run in this process."""

    def __init__(
        self,
        session: Session,
        settlement: Settlement,
        executors: Executors | None,
        unsubscribe: Callable[[QueueState], None],
        subscribe: Callable[[QueueState], None],
    ) -> None:
        self.local_rules: dict[str, KeyRules] = {}
        """The rules of queues whose keys the broker is not told, as in a test. This consumer holds those itself."""
        self._session = session
        self._settlement = settlement
        self._executors = executors
        self._unsubscribe = unsubscribe
        self._subscribe = subscribe
        # The ends of the holds that only this consumer keeps, by line.
        self._local_holds: dict[QueueState, Timers] = {}
        # The loop's time at which the broker's hold of a queue ends.
        self._broker_hold_ends: dict[QueueState, float] = {}
        self._recalled_events: set[InFlightEvent] = set()  # executors will give these back

    def begin(self, queue: QueueState, events: Sequence[InFlightEvent], outcome: Done | Failed) -> None:
        """Begins the hold that an outcome asks for, if any. Call it before the events are settled."""
        if not isinstance(outcome, Failed) or not outcome.hold:
            return
        (event,) = events
        line = QUEUE if outcome.hold == "queue" else self._find_line(queue, event)
        seconds = outcome.after
        if isinstance(self._session, HoldingSession) and (line == QUEUE or queue.name not in self.local_rules):
            self._session.hold(event.delivery, seconds, whole_queue=line == QUEUE)
            self._give_back_line(queue, line)
        elif line == QUEUE:
            if not self.keeps_queue(queue):
                self._log_hold(queue, seconds)
            self._hold_locally(queue, line, seconds)
            self._unsubscribe(queue)
            self._give_back_line(queue, line)
        else:
            limit = self._session.in_hand_limit
            if limit is not None and queue.gate.keeps_place(event):
                seconds = min(seconds, IN_HAND_SHARE * limit.seconds)
            self._hold_locally(queue, line, seconds)
            predicate = partial(self._is_in_line, queue, line)
            self._recall(queue, predicate)
            for waiting_event in queue.waiting.withdraw(predicate):
                self._postpone(queue, waiting_event, seconds)

    def postpone_if_held(self, queue: QueueState, event: InFlightEvent) -> bool:
        """Postpones an unstarted event if this consumer holds its key. Returns whether it does."""
        if queue not in self._local_holds:
            return False
        seconds = self._local_seconds_left(queue, self._find_line(queue, event))
        if seconds < MIN_DELAY or self.keeps_queue(queue):
            return False
        self._postpone(queue, event, seconds)
        return True

    def without_recalled(self, queues: Mapping[str, QueueState], events: list[InFlightEvent]) -> list[InFlightEvent]:
        """Takes the events that an executor has given back. Sends those away that a hold has recalled, and returns
        the others."""
        other_events = []
        for event in events:
            queue = queues[event.delivery.queue]
            if event not in self._recalled_events or not event.is_delivery_valid or event.cancelled is not None:
                other_events.append(event)
            elif not self.postpone_if_held(queue, event):
                self._settlement.give_back([event, *queue.gate.withdraw_followers(event)])
        self._recalled_events.difference_update(events)
        return other_events

    # Whole queues

    def reported(self, queue: QueueState, seconds: float) -> None:
        """Follows a hold of the whole queue that the broker has stored, for this consumer or another."""
        if queue not in self._broker_hold_ends:
            self._log_hold(queue, seconds)
        self._broker_hold_ends[queue] = asyncio.get_running_loop().time() + seconds
        self._give_back_line(queue, QUEUE)

    def forget(self, queue: QueueState) -> bool:
        """Forgets the hold that the broker has reported, and returns whether there was one."""
        return self._broker_hold_ends.pop(queue, None) is not None

    def keeps_queue(self, queue: QueueState) -> bool:
        """Returns whether this consumer holds the whole queue itself, and so must not subscribe to it."""
        return queue in self._local_holds and QUEUE in self._local_holds[queue]

    def seconds_left(self, queue: QueueState) -> float:
        """Returns for how long the whole queue is still held, or 0."""
        if queue in self._broker_hold_ends:
            return max(0.0, self._broker_hold_ends[queue] - asyncio.get_running_loop().time())
        return self._local_seconds_left(queue, QUEUE)

    def _log_hold(self, queue: QueueState, seconds: float) -> None:
        log.info(
            "%s is held for %s, because a job has raised Retry with a hold", queue.name, format_run_time(seconds)
        )

    # The events that have not started

    def _find_line(self, queue: QueueState, event: InFlightEvent) -> str:
        """Returns the name of the line that a hold by this event stops: that of its key, or ``QUEUE`` for all."""
        rules = self.local_rules.get(queue.name, queue.declaration.keys)
        if rules is None:
            return QUEUE
        return rules.held_line(event.delivery.message.headers)

    def _is_in_line(self, queue: QueueState, line: str, event: InFlightEvent) -> bool:
        return line == QUEUE or self._find_line(queue, event) == line

    def _give_back_line(self, queue: QueueState, line: str) -> None:
        """Returns the line's unstarted events to the broker."""
        self.give_back(queue, partial(self._is_in_line, queue, line))

    def give_back(self, queue: QueueState, predicate: Callable[[InFlightEvent], bool]) -> None:
        """Returns the selected events to the broker unless they have started, also those that executors have."""
        self._recall(queue, predicate)
        self._settlement.give_back(queue.withdraw(predicate))

    def _recall(self, queue: QueueState, predicate: Callable[[InFlightEvent], bool]) -> None:
        """Asks the executors to give back the selected events that they have not started, and warns those that
        have started."""
        if self._executors is not None:
            self._executors.warn_of_pause(queue.name, predicate)
            self._recalled_events = {event for event in self._recalled_events if event.state is InFlightState.RUNNING}
            self._recalled_events.update(self._executors.recall_unstarted(queue.name, predicate))

    def _postpone(self, queue: QueueState, event: InFlightEvent, seconds: float) -> None:
        event.state = InFlightState.WAITING
        if not queue.gate.delay_here(event, seconds):
            self._settlement.postpone(event, seconds)

    # The holds that only this consumer keeps

    def _hold_locally(self, queue: QueueState, line: str, seconds: float) -> None:
        """Holds the line for ``seconds``, unless it is already held for longer."""
        if seconds > self._local_seconds_left(queue, line):
            timers = self._local_holds.setdefault(queue, Timers())
            timers.cancel(line)
            timers.at(line, seconds, partial(self._end_local_hold, queue, line))

    def _local_seconds_left(self, queue: QueueState, line: str) -> float:
        if queue not in self._local_holds or line not in self._local_holds[queue]:
            return 0.0
        return max(0.0, self._local_holds[queue][line].when() - asyncio.get_running_loop().time())

    def _end_local_hold(self, queue: QueueState, line: str) -> None:
        if not self._local_holds[queue]:
            del self._local_holds[queue]
        if line == QUEUE:
            log.info("%s is no longer held", queue.name)
            self._subscribe(queue)
