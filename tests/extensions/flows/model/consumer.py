"""A consumer of the memory broker that leaves it to the world which event runs when.

Workers are run by the real executor's functions, and verdicts come from the real policy."""

from contextlib import closing
from dataclasses import dataclass

from postroom.brokers.memory import QueuedEvent, copied
from postroom.executor import burial
from postroom.executor.async_worker import consume_here
from postroom.executor.consume import consume_one
from postroom.executor.lifespans import Lifespans
from postroom.executor.protocol import SENT, Failed, Item, Scoreboard, new_scoreboard_file
from postroom.executor.report import Report
from postroom.executor.runner import QueueRunner
from postroom.executor.slot import Slot
from postroom.policy import verdict as policy
from postroom.queues import registry
from postroom.queues.assign import WorkerKind
from postroom.runtime.worker_loop import WorkerLoop, current_loop
from postroom.wire import headers as h


@dataclass(eq=False)
class Delivery:
    """An event with the name of its queue."""

    queue: str
    event: QueuedEvent
    runner: QueueRunner | None = None

    @property
    def message(self):
        return self.event.message

    @property
    def identity(self):
        """What is equal for all copies of an event."""
        return self.queue, self.message.id, self.message.body, self.message.headers.get(h.RUNNER)


class Consumer:
    def __init__(self, broker, journal):
        self.broker = broker
        self.journal = journal
        self.held = []
        self._not_before = {}
        """When the ordered events that are late, or are retried in place, may run."""
        self._copies = set()
        """Copies that may run beside the original even in an ordered queue, as after a lost claim."""

    def available(self):
        """Returns the events that may be delivered now, oldest first."""
        found, now = [], self.broker.clock()
        for name in self.broker.queues():
            keys = {h.key(each.message.headers) for each in self.held if each.queue == name}
            for event in self.broker.queue(name).ready:
                key = h.key(event.message.headers)
                if (key is None or key not in keys or event in self._copies) and self._not_before.get(
                    event, 0
                ) <= now:
                    found.append(Delivery(name, event))
                keys.add(key)
        return sorted(found, key=lambda each: each.event.place[1])

    def waiting(self):
        """Returns all events that are ready or delayed."""
        queues = {name: self.broker.queue(name) for name in self.broker.queues()}
        return [Delivery(name, event) for name, queue in queues.items() for event in (*queue.ready, *queue.delayed)]

    def next_due(self):
        """Returns when the next event becomes available, or None if no event is left."""
        times = [max(each.event.since, self._not_before.get(each.event, 0)) for each in self.waiting()]
        return min((each for each in times if each > self.broker.clock()), default=min(times, default=None))

    def take(self, delivery):
        self.broker.queue(delivery.queue).ready.remove(delivery.event)
        self.held.append(delivery)

    def give_back(self, delivery, seconds=0.0):
        """Returns an event to its place in the queue, from which it is delivered after ``seconds``."""
        self._not_before[delivery.event] = self.broker.clock() + seconds
        self.broker.queue(delivery.queue).push(delivery.event)

    def duplicate(self, delivery, seconds):
        if seconds:
            self.broker.put(delivery.queue, [delivery.message], seconds)
        else:
            copy = QueuedEvent(delivery.event.place, copied(delivery.message), delivery.event.since)
            self._copies.add(copy)
            self.broker.queue(delivery.queue).push(copy)

    def start(self, delivery):
        """Starts the worker of an event's queue."""
        delivery.runner = QueueRunner(registry.assignments()[delivery.queue])

    def stop(self, delivery):
        """Asks the executor of an event to stop. The released code has no way to tell a worker."""
        if hasattr(delivery.runner, "stopping"):
            delivery.runner.stopping.set()

    def consume(self, delivery):
        """Runs an attempt, and returns the verdict."""
        message, runner, outcomes = copied(delivery.message), delivery.runner, []
        item = Item(message.id, message.body, message.headers, message.published, 1)
        scoreboard = Scoreboard(new_scoreboard_file(), 1)
        try:
            report, slot = Report(runner, scoreboard, outcomes.append), Slot(scoreboard)
            if runner.kind == WorkerKind.ASYNC:
                scoreboard.mark_all([1], SENT)
                # Each delivery stands for a process, which may be frozen while others go on.
                current_loop.set(loop := WorkerLoop())
                with closing(loop.loop), closing(loop):
                    consume_here(report, [item], slot)
            else:
                consume_one(report, item, slot, True)
        finally:
            scoreboard.close()
        self.journal.check_alive()
        if not outcomes:  # An extension's hook has raised, which ends a real executor.
            return self.after_crash(delivery)
        (outcome,) = outcomes
        if not isinstance(outcome, Failed):
            return policy.Ack()
        self.journal.note(f"ends with {outcome.kind}: {outcome.error}")
        return policy.after_failure(delivery.message, outcome, self._limits(delivery), self._moment())

    def after_crash(self, delivery):
        return policy.after_crash(delivery.message, "was killed", self._limits(delivery), self._moment())

    def call_hooks(self, delivery, verdict):
        """Calls the ``on_buried`` hooks, as a consumer does before it buries an event. The burial waits for the end
        of an outage, and the hooks are then called again."""
        for error in burial.notify(delivery.queue, copied(delivery.message, verdict.headers), Lifespans()):
            self.journal.check_alive()
            self.journal.require(self.journal.actor.offline, f"on_buried has raised {error!r}")
            self.journal.actor.offline = False
            self.call_hooks(delivery, verdict)

    def settle(self, delivery, verdict):
        if isinstance(verdict, policy.Bury):
            self.broker.queue(delivery.queue).dead.append(copied(delivery.message, verdict.headers))
        elif isinstance(verdict, policy.Reschedule) and self._limits(delivery).in_place:
            # The ten minutes for retries in place start again, as they do with another consumer.
            headers = {name: value for name, value in verdict.headers.items() if name != h.HELD}
            delivery.event.message = copied(delivery.message, headers)
            self.give_back(delivery, verdict.delay)
        elif isinstance(verdict, policy.Reschedule):
            self.broker.put(delivery.queue, [copied(delivery.message, verdict.headers)], verdict.delay)

    def _limits(self, delivery):
        queue = registry.queue(delivery.queue)
        return policy.Limits(queue.max_attempts, queue.backoff, queue.max_crashes, h.KEY in delivery.message.headers)

    def _moment(self):
        return policy.Moment(self.broker.clock(), "test", 0.5)
