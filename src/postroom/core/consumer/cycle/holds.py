"""Carries out ``Retry(hold=True)``: the other events of a key, or of a queue, wait as long as the retry.

A broker that can store a *hold* keeps those events from all consumers, so this one only gives back what it has
prefetched. Otherwise, as on RabbitMQ, this consumer keeps the hold itself. It cannot keep the events too, because the
broker limits how long they may stay unacknowledged. So it postpones those of a held key, and unsubscribes from a held
queue.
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
from postroom.core.consumer.state.in_flight import InFlightEvent
from postroom.core.executor.protocol import Done, Failed

from .local_holds import LocalHolds
from .recalls import Recalls
from .settlement import Settlement

log = logging.getLogger("postroom")

WHOLE_QUEUE: Final = QUEUE  # stands in place of a key if all events of a queue are held
MIN_DELAY: Final = 0.001  # seconds; a hold that ends sooner postpones no event
MAX_TIMEOUT_SHARE: Final = 1 / 3
"""Postponing would reorder the events of a key of ``order_by``, so these stay in this consumer. Their hold therefore
lasts at most this part of the broker's timeout for acknowledgements."""


class Holds:
    """Begins the holds that handlers ask for, and follows those that the broker reports.

    It calls ``unsubscribe`` with a queue that it holds itself, and ``subscribe`` when that hold ends. ``executors``
    is None if handlers run in this process.
    """

    def __init__(
        self,
        session: Session,
        settlement: Settlement,
        executors: Executors | None,
        unsubscribe: Callable[[QueueState], None],
        subscribe: Callable[[QueueState], None],
    ) -> None:
        self._session = session
        self._settlement = settlement
        self._unsubscribe = unsubscribe
        self._subscribe = subscribe
        self._recalls = Recalls(executors)
        self._local_holds = LocalHolds(self._on_local_hold_ended)
        # The loop's time at which the broker's hold of a queue ends.
        self._reported_ends: dict[QueueState, float] = {}
        self._hidden_rules: dict[str, KeyRules] = {}

    def begin(self, queue: QueueState, events: Sequence[InFlightEvent], outcome: Done | Failed) -> None:
        """Begins the hold that an outcome asks for, if any. Call it before the events are settled."""
        if not isinstance(outcome, Failed) or not outcome.hold:
            return
        (event,) = events
        key = WHOLE_QUEUE if outcome.hold == "queue" else self._find_key(queue, event)
        is_known_to_broker = key == WHOLE_QUEUE or queue.name not in self._hidden_rules
        if isinstance(self._session, HoldingSession) and is_known_to_broker:
            self._session.hold(event.delivery, outcome.after, whole_queue=key == WHOLE_QUEUE)
            self.give_back(queue, partial(self._has_key, queue, key))
        elif key == WHOLE_QUEUE:
            self._hold_queue_locally(queue, outcome.after)
        else:
            self._hold_key_locally(queue, event, outcome.after)

    def seconds_left(self, queue: QueueState) -> float:
        """Returns for how long the whole queue is still held, or 0."""
        if queue in self._reported_ends:
            return max(0.0, self._reported_ends[queue] - asyncio.get_running_loop().time())
        return self._local_holds.seconds_left(queue, WHOLE_QUEUE)

    # The holds that the broker stores

    def note_reported(self, queue: QueueState, seconds: float) -> None:
        """Follows a hold of the whole queue that the broker has stored, for this consumer or another."""
        if queue not in self._reported_ends:
            _log_hold(queue, seconds)
        self._reported_ends[queue] = asyncio.get_running_loop().time() + seconds
        self.give_back(queue)

    def forget_reported(self, queue: QueueState) -> bool:
        """Forgets the hold that the broker has reported, and returns whether there was one."""
        return self._reported_ends.pop(queue, None) is not None

    # The holds that this consumer keeps

    def _hold_queue_locally(self, queue: QueueState, seconds: float) -> None:
        if not self.keeps_queue(queue):
            _log_hold(queue, seconds)
        self._local_holds.hold(queue, WHOLE_QUEUE, seconds)
        self._unsubscribe(queue)
        self.give_back(queue)

    def _hold_key_locally(self, queue: QueueState, event: InFlightEvent, seconds: float) -> None:
        broker_timeout = self._session.in_hand_limit
        if broker_timeout is not None and queue.gate.keeps_place(event):
            seconds = min(seconds, MAX_TIMEOUT_SHARE * broker_timeout.seconds)
        key = self._find_key(queue, event)
        self._local_holds.hold(queue, key, seconds)
        has_key = partial(self._has_key, queue, key)
        self._recalls.recall(queue.name, has_key)
        for waiting_event in queue.waiting.withdraw(has_key):
            self._postpone(queue, waiting_event, seconds)

    def keeps_queue(self, queue: QueueState) -> bool:
        """Returns whether this consumer holds the whole queue itself, and so must not subscribe to it."""
        return queue in self._local_holds.queues and self._local_holds.is_held(queue, WHOLE_QUEUE)

    def postpone_if_held(self, queue: QueueState, event: InFlightEvent) -> bool:
        """Postpones an unstarted event if this consumer holds its key. Returns whether it does."""
        if queue not in self._local_holds.queues:
            return False
        seconds = self._local_holds.seconds_left(queue, self._find_key(queue, event))
        if seconds < MIN_DELAY or self.keeps_queue(queue):
            return False
        self._postpone(queue, event, seconds)
        return True

    def _postpone(self, queue: QueueState, event: InFlightEvent, seconds: float) -> None:
        event.wait_again()
        if not queue.gate.delay_here(event, seconds):
            self._settlement.postpone(event, seconds)

    def _on_local_hold_ended(self, queue: QueueState, key: str) -> None:
        if key == WHOLE_QUEUE:
            log.info("%s is no longer held", queue.name)
            self._subscribe(queue)

    # The prefetched events that must not start

    def give_back(self, queue: QueueState, predicate: Callable[[InFlightEvent], bool] = lambda _: True) -> None:
        """Returns the selected events to the broker unless they have started. Those that wait in an executor follow
        through ``without_recalled``."""
        self._recalls.recall(queue.name, predicate)
        self._settlement.give_back(queue.withdraw(predicate))

    def without_recalled(self, queues: Mapping[str, QueueState], events: list[InFlightEvent]) -> list[InFlightEvent]:
        """Takes the events that an executor has given back. Those that this class has recalled are postponed, or
        returned to the broker. Returns the others."""
        other_events = []
        for event in events:
            queue = queues[event.delivery.queue]
            was_recalled = self._recalls.take(event)
            if not was_recalled or not event.is_delivery_valid or event.cancelled is not None:
                other_events.append(event)
            elif not self.postpone_if_held(queue, event):
                self._settlement.give_back([event, *queue.gate.withdraw_followers(event)])
        return other_events

    # Keys

    def note_keys_hidden(self, queue: str, rules: KeyRules) -> None:
        """Notes that the queue has the keys of these ``rules``, although it is declared to the broker without them,
        as ``drain()`` does. The broker then cannot hold a key, so this consumer does."""
        self._hidden_rules[queue] = rules

    def note_keys_declared(self, queue: str) -> None:
        self._hidden_rules.pop(queue, None)

    def _find_key(self, queue: QueueState, event: InFlightEvent) -> str:
        """Returns the key that this event would hold: its outermost one, or ``WHOLE_QUEUE`` if it has none."""
        rules = self._hidden_rules.get(queue.name, queue.declaration.keys)
        if rules is None:
            return WHOLE_QUEUE
        return rules.held_line(event.delivery.message.headers)

    def _has_key(self, queue: QueueState, key: str, event: InFlightEvent) -> bool:
        return key == WHOLE_QUEUE or self._find_key(queue, event) == key


def _log_hold(queue: QueueState, seconds: float) -> None:
    log.info("%s is held for %s, because a job has raised Retry with a hold", queue.name, format_run_time(seconds))
