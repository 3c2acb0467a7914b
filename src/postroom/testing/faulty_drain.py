"""A drain that simulates faults: see ``fault_mode``."""

from functools import partial

from postroom.base.policy.blame import ExitCause, ExitKind, blame
from postroom.base.policy.verdict import BuryVerdict, after_crash
from postroom.base.signals import Retry
from postroom.core.consumer.inline import InlineOutcome
from postroom.core.consumer.queue_state import QueueState
from postroom.core.consumer.state.in_flight import InFlightEvent
from postroom.core.executor.protocol import Failed
from postroom.core.runtime.runtime import current

from .drain import Drain
from .fault_mode import Faults

DELAY_RANGE = (1.0, 600.0)
"""The least and the most seconds by which a late event is delayed."""
MAX_OVERTAKERS = 10
"""At most so many later events can overtake an event that is out of order."""
SIMULATED_CRASH = ExitCause(ExitKind.SIMULATED)


class CrashedStep(Retry):
    """Ends an attempt between a step's effect and its checkpoint. As a ``Retry``, it is no failure of the step."""


class FaultyDrain(Drain):
    _has_step_crashed = False  # in the run that is not settled yet

    @property
    def faults(self) -> Faults:
        assert Faults.active is not None
        return Faults.active

    def _deals(self, fault: str, *events: InFlightEvent) -> bool:
        queue = events[0].delivery.queue
        return self.faults.deal(fault, queue, [event.delivery.message.id for event in events])

    def take(self, queue: QueueState) -> list[InFlightEvent]:
        """Takes the next events, but delays or reorders some, or duplicates them within a batch."""
        if queue.suspects.groups:
            return super().take(queue)
        size = queue.declaration.batch_size if queue.is_batch else 1
        taken: list[InFlightEvent] = []
        while queue.waiting and len(taken) < size:
            (event,) = queue.waiting.take(1)
            if queue.waiting and self._deals("out_of_order", event):
                queue.waiting.insert(self.faults.dice.randint(1, min(MAX_OVERTAKERS, len(queue.waiting))), event)
            elif self._deals("late", event):
                self.settlement.postpone(event, self.faults.dice.uniform(*DELAY_RANGE))
            else:
                taken.append(event)
        # Half of all duplicates of a batch handler are in one batch. The others come later.
        duplicates = [
            self._in_flight.register(self.broker.double(original.delivery))
            for original in taken
            if queue.is_batch and self.faults.dice.random() < 0.5 and self._deals("twice", original)
        ]
        room = max(0, size - len(duplicates))
        queue.waiting.put_back(taken[room:])
        return taken[:room] + duplicates

    def consume(self, queue: QueueState, events: list[InFlightEvent]) -> None:
        """Runs the events, and lets some steps of flows crash before their checkpoints."""
        runtime = current()
        outer_hook = runtime.before_checkpoint  # A step may send a request, which another drain answers.
        runtime.before_checkpoint = partial(self._maybe_crash_step, events[0])
        try:
            super().consume(queue, events)
        finally:
            runtime.before_checkpoint = outer_hook

    def _maybe_crash_step(self, event: InFlightEvent, step: str) -> None:
        if self.faults.deal("crashed", event.delivery.queue, [event.delivery.message.id], step):
            self._has_step_crashed = True
            raise CrashedStep("the test simulates a crash before the step's checkpoint", after=0)

    def settle(self, outcomes: list[InlineOutcome]) -> None:
        """Settles the outcomes, but redelivers some events, as duplicates or after a simulated crash."""
        if self._has_step_crashed:
            self._repeat_step([event for events, _, _ in outcomes for event in events])
            outcomes = []
        finished = [event for events, outcome, _ in outcomes if not isinstance(outcome, Failed) for event in events]
        repeated = finished
        if finished and self._deals("crashed", *finished):
            self._crash(finished)
        else:
            repeated = [event for event in finished if self._deals("twice", event)]
            self.count_done(repeated)
            for event in repeated:
                self.settlement.postpone(event, 0.0)
        for events, _, _ in outcomes:
            events[:] = [event for event in events if event not in repeated]
        super().settle([outcome for outcome in outcomes if outcome[0]])

    def count_done(self, events: list[InFlightEvent]) -> None:
        """Counts each event as done only once."""
        for event in events:
            event_key = event.delivery.queue, event.delivery.message.id
            if event_key not in self.faults.done:
                self.faults.done.add(event_key)
                super().count_done([event])

    def _repeat_step(self, events: list[InFlightEvent]) -> None:
        """Has the event of a crashed step run again, as if the whole host had died. That uses up no attempt, so it
        cannot fail the step."""
        self._has_step_crashed = False
        self._runs -= 1  # Each step crashes only once, so this run is no sign of an endless drain.
        del self.reports[events[0].delivery.queue]
        self.settlement.wait_again(events, alone=True)

    def _crash(self, events: list[InFlightEvent]) -> None:
        """Simulates an executor that dies before it has reported these events: discards the handler's instance, and
        has the events run again, a batch in halves. Never buries one."""
        del self.reports[events[0].delivery.queue]  # not stopped: it is dead
        guilty, groups = blame([events], [])
        for group in reversed(groups):
            self.settlement.wait_again(group, alone=True)
        for event in guilty:
            verdict = after_crash(
                event.delivery.message,
                SIMULATED_CRASH,
                self.settlement.retry_options(event),
                self.settlement.moment(),
            )
            if isinstance(verdict, BuryVerdict):
                # A simulated crash must not bury the event. So act as if the whole host had died, which is not
                # counted.
                self.settlement.wait_again([event], alone=True)
            else:
                self.settlement.settle_crash(event, SIMULATED_CRASH)
