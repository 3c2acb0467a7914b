"""Events that may have killed an executor or a whole consumer: they run alone, so that only the guilty one is blamed.

Such a suspect comes about in two ways:

- Several events ran when an executor died. Each of them, or each half of a batch, runs again alone:
  ``QueueState.alone``.
- The event came back twice without an outcome because its consumer was gone, or it has killed an executor before.
  Then a header marks it.

Just before a marked event starts, the broker notes that. If it then comes back without an outcome, that counts as a
crash. A return alone proves nothing: lost connections and cancelled subscriptions also return events that never ran.

Older versions count every return of a marked event. So a consumer holds only one: it may run as soon as the others
have gone back, as copies that arrive a little later.
"""

import asyncio
import random
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Final

from postroom.policy.blame import blame
from postroom.wire import headers as h

from .executor_process import ExecutorProcess, Executors
from .in_flight import InFlight, InFlightEvent, State
from .queue_state import QueueState
from .settlement import Settlement
from .timers import Timers

if TYPE_CHECKING:
    from .deliveries import Deliveries
    from .executor_pool import ExecutorPool

RETURNS: Final = 2  # returns without an outcome that make an event a suspect
LINGERS: Final = 30.0  # seconds that the executor for suspects waits for another one
AGAIN_WITHIN: Final = 2.0  # seconds
LIMITS: Final = 0.1  # seconds between looks whether the limits of a queue let a suspect run


def is_suspect(event: InFlightEvent, queue: QueueState, in_flight: InFlight, settlement: Settlement) -> bool:
    """Whether an event that the broker has delivered may not run like any other. Then this takes care of it."""
    headers = event.delivery.message.headers
    # After an outage all events that were held come back, and none of them is to blame.
    blameless = queue.after_outage or queue.outlasts
    returns = 0 if blameless else in_flight.returns_by_others(event.delivery)
    often = returns >= RETURNS
    # If others of its key wait behind it, it is never replaced by a marked copy.
    keeps_place = queue.order_of(event) is not None
    if returns > 0 and 0 < h.number(headers, h.SUSPECT) <= event.delivery.returns:  # see ``Settlement.note_alone``
        settlement.crashed(event, "ended together with its consumer")
    elif h.marked(headers) or queue.is_suspected(event) or (keeps_place and often and h.HELD not in headers):
        queue.run_alone(event)
    elif often and not keeps_place:
        settlement.mark_suspect(event)
    else:
        return False
    return True


class Quarantine:
    """Runs the suspects of a pool one at a time, in an executor that has nothing else. ``executor`` exists while
    there are any."""

    def __init__(self, pool: "ExecutorPool", executors: Executors, deliveries: "Deliveries") -> None:
        self.executor: ExecutorProcess | None = None
        self._pool = pool
        self._executors = executors
        self._deliveries = deliveries
        self._settlement = deliveries.settlement
        self._timers = Timers()
        self._unnoted: InFlightEvent | None = None  # the broker must note its start
        self._noting = False

    # Which events are suspects

    def died(self, executor: ExecutorProcess, how: str) -> list[QueueState]:
        """An executor of the pool has ended. Counts a crash for the event that killed it. The others wait again, and
        those that may have killed it will run alone. ``how`` completes the sentence "its executor …". Returns the
        queues in which events wait again."""
        running = executor.running()
        if running:
            self.open()  # what ran will run again, alone
        if executor.stopping and not executor.overdue:
            running = []  # we have ended it
        guilty, groups = blame(running, list(executor.overdue))
        for event in guilty:
            self._settlement.crashed(event, how)
        fed = [queue for group in reversed(groups) for queue in self._settlement.wait_again(group, alone=True)]
        treated = {*guilty, *chain.from_iterable(groups)}
        others = [event for event in executor.events.values() if event not in treated]
        return fed + self._settlement.wait_again(others, executor.alone)

    def arrived(self, event: InFlightEvent) -> None:
        """A marked event has arrived. No other of its key is before it."""
        queue = self._deliveries.queues[event.delivery.queue]
        if self._is_free():
            queue.awaits_suspect = True
            # In the next turn of the loop, all that arrived with it are on their way back.
            then = partial(self._settlement.after_these, partial(self._keep, event, queue))
            asyncio.get_running_loop().call_soon(then)
            return
        self.open()
        queue.suspects_arrived()
        self._deliveries.adapt(queue)
        delay = random.uniform(0.1, AGAIN_WITHIN)
        order = queue.order_of(event)
        if order is None:
            self._settlement.mark_suspect(event, delay)
        else:
            order.delay(event, delay)

    def _is_free(self) -> bool:
        """Whether the executor can run a marked event, and this consumer has no other suspect, of any queue."""
        if self.executor is None or not self.executor.able:
            return False
        if any(queue.alone or queue.awaits_suspect for queue in self._deliveries.queues.values()):
            return False
        return not any(executor.alone and executor.events for executor in self._executors.all)

    def _keep(self, event: InFlightEvent, queue: QueueState) -> None:
        queue.awaits_suspect = False
        # Meanwhile the broker may have taken it back, or somebody may have cancelled it.
        if event.held and event.state is State.WAITING and self._settlement.wait_again([event], alone=True):
            self._unnoted = event
            queue.feed()

    # Running them

    def feed(self) -> None:
        """Starts the next group, if nothing runs."""
        queues = [queue for queue in self._pool.served if queue.alone]
        queue = next(filter(self._has_room, queues), None)
        if queue is not None:
            self.open()
        elif queues:
            self._timers.at("limits", LIMITS, self.feed)
        executor = self.executor
        if executor is None or not executor.able or executor.events or self._noting:
            return
        if queue is not None and queue.alone[0][0] is self._unnoted:
            self._noting = True
            self._settlement.start(self._note(self._unnoted))
        elif queue is not None:
            events = queue.alone.popleft()
            queue.forget_suspect(events[0])
            if queue.throttling is not None:
                queue.throttling.started(events[0])
            self._pool.run(executor, queue.name, events)
        else:
            self._timers.at("dismiss", LINGERS, self._dismiss)

    async def _note(self, event: InFlightEvent) -> None:
        await self._settlement.note_alone(event)
        self._noting = False
        if self._unnoted is event:
            self._unnoted = None
        self.feed()

    def _has_room(self, queue: QueueState) -> bool:
        """Whether the limits of the queue let its next group run."""
        if queue.throttling is None:
            return True
        (event,) = queue.alone[0]  # a queue with limits has no batches
        return queue.throttling.has_room(event, self._pool.running(queue))

    def open(self) -> None:
        """Starts its executor, if there is none: suspects will come."""
        if self.executor is None and "open" not in self._timers and not self._pool.stopping:
            self.executor = self._pool.start_one()
            self.executor.alone = True

    def reopen(self, delay: float) -> None:
        """Its executor has ended. If there are suspects, another one is started in ``delay`` seconds."""
        if any(queue.alone for queue in self._pool.served):
            self._timers.at("open", delay, self.feed)

    def _dismiss(self) -> None:
        awaited = any(queue.awaits_suspect for queue in self._pool.served)
        if self.executor is not None and not self.executor.events and not awaited:
            self.executor.end()
