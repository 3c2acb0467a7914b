"""Settles events: acknowledges, retries or buries them, or returns them to the broker.

An event whose delivery became invalid cannot be settled yet. Its verdict is kept until it is redelivered.
"""

import asyncio
import logging
import math
import random
import socket
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

from msgspec import structs

from postroom.base.policy import verdict as policy
from postroom.base.policy.blame import ExitCause, ExitKind
from postroom.base.policy.verdict import (
    AckVerdict,
    BuryVerdict,
    FailureKind,
    Moment,
    RescheduleVerdict,
    RetryOptions,
    UnrecordedEnding,
    Verdict,
)
from postroom.base.schedules.schedule_header import until_next_run
from postroom.base.system.background_tasks import BackgroundTasks
from postroom.base.wire import headers as h
from postroom.base.wire.error_info import ErrorInfo
from postroom.base.wire.reply import Reply, error_reply
from postroom.brokers.session import Session
from postroom.core.consumer.gates.gate import Gate
from postroom.core.consumer.queue_state import QueueState
from postroom.core.consumer.recording.log import ConsumerLog, describe_event, format_run_time
from postroom.core.consumer.state.in_flight import InFlightEvent, InFlightEvents, InFlightState, PendingCancellation
from postroom.core.executor.protocol import Done, Failed
from postroom.core.history.attempt import CUT_OFF
from postroom.errors import PostroomError

from .delayed_ticks import DelayedTicks
from .hook_calls import HookCalls, Hooks
from .outcome_log import OutcomeLog

log = logging.getLogger("postroom")

_HOST: Final = socket.gethostname()
REPLACED: Final = "it was replaced by a later job with the same key"
SKIPPED: Final = "it was skipped, because an earlier job with the same key had not finished"
GIVE_BACK_DELAY: Final = 30.0  # seconds until an event that cannot even be buried goes back to its queue
STORING_TIME: Final = 1.5  # seconds before the consumer exits at which burials stop waiting for any hook


def current_moment() -> Moment:
    return Moment(time.time(), _HOST, random.random())


class Settlement:
    """Carries out verdicts through the broker's ``session``. Retries and burials run as background tasks, because the
    copy must be stored before the original is acknowledged. Tests pass a ``moment`` with their own clock."""

    def __init__(
        self,
        session: Session,
        in_flight: InFlightEvents,
        queues: Mapping[str, QueueState],
        log: ConsumerLog,
        hooks: Hooks,
        moment: Callable[[], Moment] = current_moment,
    ) -> None:
        self._session = session
        self._in_flight = in_flight
        self._queues = queues
        self._log = log
        self._outcomes = OutcomeLog(log, queues)
        self.moment = moment
        self.delayed_ticks = DelayedTicks()
        self.postponed_until = -math.inf  # the monotonic time at which the last postponed event is due
        # If a task raises, that is our bug, and its event would stay in flight. The loop's handler ends this process.
        self.tasks = BackgroundTasks()
        self._hooks = HookCalls(hooks, self.tasks)
        self._stores_endings = hooks.stores_endings

    # Events that an executor had

    def settle(self, events: Sequence[InFlightEvent], outcome: Done | Failed) -> None:
        """Settles events of one queue according to the outcome that their executor reported."""
        events = self._without_stale(events)
        if not events:
            return
        steps = outcome.steps
        if steps is not None:
            delivery = events[0].delivery
            self._log.record_steps(delivery, steps, outcome.seconds, is_done=isinstance(outcome, Done))
            for step_failure in steps.caught:
                self._outcomes.count_failure(
                    delivery, step_failure.error.type, str(step_failure.error), step=step_failure.step
                )
        if isinstance(outcome, Failed):
            for event in events:
                self._settle_failure(event, outcome)
        elif steps is not None and steps.caught:  # The event is done, but it is no success.
            reply = None if outcome.reply is None else Reply({}, outcome.reply)
            self._carry_out(events[0], AckVerdict(), reply)
        elif outcome.reply is None:
            self.settle_successes(events, outcome.seconds / len(events))
        else:
            self._outcomes.record_successes(events, outcome.seconds)
            for event in events:
                self._carry_out(event, AckVerdict(), Reply({}, outcome.reply))

    def settle_successes(self, events: Sequence[InFlightEvent], seconds: float | None) -> None:
        """Acknowledges successful events of one queue. ``seconds`` is the run time of each, if known."""
        events = self._without_stale(events)
        if events:
            self._outcomes.record_successes(events, seconds)
            self._acknowledge(events)

    def _without_stale(self, events: Sequence[InFlightEvent]) -> Sequence[InFlightEvent]:
        """Returns the events whose outcome counts. The others began before the database was rewound: they are
        recorded as interrupted and run again, unless that settles them."""
        if not self._in_flight.rewound:
            return events
        cause = ExitCause(ExitKind.DATABASE_RESET)
        stale_events = [event for event in events if event.is_outcome_stale]
        for event in stale_events:
            if event.is_start_recorded:
                self.count_interruption(event, cause)
            else:
                self.record_interruption([event], cause.describe())
        unsettled_events = [event for event in stale_events if event.state is not InFlightState.SETTLED]
        for queue in self.wait_again(unsettled_events):
            asyncio.get_running_loop().call_soon(queue.feed)
        return [event for event in events if not event.is_outcome_stale]

    def _acknowledge(self, events: Sequence[InFlightEvent]) -> None:
        """Acknowledges events of one queue, and lets the next events of their keys run. An event whose delivery is
        invalid is acknowledged when it is redelivered."""
        gate = self._queues[events[0].delivery.queue].gate
        valid_deliveries = [event.delivery for event in events if event.is_delivery_valid]
        if valid_deliveries:
            self._session.ack(valid_deliveries)
            self._in_flight.note_acknowledged(valid_deliveries)
        self._in_flight.remove(events)
        if len(valid_deliveries) < len(events):
            for event in events:
                if not event.is_delivery_valid:
                    self._keep_for_redelivery(event, AckVerdict())
            events = [event for event in events if event.is_delivery_valid]
        gate.note_finished(events)

    def wait_again(self, events: Iterable[InFlightEvent], alone: bool = False) -> list[QueueState]:
        """Puts events without an outcome back among the waiting ones, or returns them to the broker if their queue is
        unsubscribed or paused. Settles cancelled ones, and forgets those whose delivery is invalid. With ``alone``,
        they will run in isolation. Returns the queues to feed."""
        events_by_queue: dict[str, list[InFlightEvent]] = {}
        for event in events:
            if event.cancelled is not None:
                self.settle_cancellation(event, event.cancelled)
            elif self._in_flight.is_abandoned(event):
                self.discard_item(event)
            elif event.is_delivery_valid:
                events_by_queue.setdefault(event.delivery.queue, []).append(event)
            else:
                self._in_flight.release(event)  # The broker will redeliver it.
        queues_to_feed = []
        for queue_name, queue_events in events_by_queue.items():
            queue = self._queues[queue_name]
            if alone and len(queue_events) == 1:  # Half of a batch is not worth a run for each of its events.
                queue.suspects.remember(queue_events[0])
            if not queue.is_subscribed or queue.subscription.paused:
                self.give_back(queue_events)
                continue
            for event in queue_events:
                event.wait_again()
            if alone:  # Suspects run in isolation, before all other events.
                queue.add_suspects(queue_events)
            else:
                queue.waiting.put_back(queue_events)
            queues_to_feed.append(queue)
        return queues_to_feed

    # Verdicts

    def settle_cancellation(
        self,
        event: InFlightEvent,
        cancellation: PendingCancellation,
        reason: str = "it was cancelled",
        failure: Failed | None = None,
    ) -> None:
        """Drops or buries a cancelled event. ``failure`` is the outcome of its handler, if there is one."""
        headers = event.delivery.message.headers
        traceback = "" if failure is None else failure.traceback
        burial = policy.make_burial(headers, reason, traceback, self.moment())
        verdict: Verdict
        if cancellation.bury:
            verdict = burial
            ending = UnrecordedEnding.CANCELLED
            self._log.record_verdict(event.delivery, burial)
        else:
            verdict = AckVerdict()
            ending = UnrecordedEnding.DISCARDED
            self._log.cancelled(event.delivery, reason)
        may_have_started = event.is_start_recorded or h.CRASHES in headers
        if may_have_started and self._must_record_ending(event, failure):
            verdict = policy.mark_unrecorded(burial, ending)
        self._carry_out(event, verdict, error_reply("EventCancelled", reason))

    def _settle_failure(self, event: InFlightEvent, failure: Failed) -> None:
        if event.cancelled is not None:
            reason = f"it was cancelled after {format_run_time(failure.seconds)}"
            self.settle_cancellation(event, event.cancelled, reason, failure)
            return
        if failure.kind is FailureKind.UNCOSTED:
            self._put_back_with_cost(event, failure.cost)
            return
        decide = policy.after_pause if failure.is_paused else policy.after_failure
        verdict = decide(event.delivery.message, failure, self.retry_options(event), self.moment())
        self._outcomes.record_failure(event.delivery, failure, verdict)
        if isinstance(verdict, BuryVerdict) and self._must_record_ending(event, failure):
            verdict = policy.mark_unrecorded(verdict, UnrecordedEnding.FAILED)
        self._carry_out(event, verdict, policy.reply_to_failure(failure.kind, failure.info, verdict))

    def _put_back_with_cost(self, event: InFlightEvent, cost: float) -> None:
        """Returns an event that has not run to its place in the broker, where its cost rate can now count it."""
        headers = event.delivery.message.headers
        headers = h.rescheduled(headers, cost=cost, put_off=h.number(headers, h.PUT_OFF) + 1)
        event.keep_place()
        self._carry_out(event, RescheduleVerdict(headers, 0.0))

    def settle_crash(self, event: InFlightEvent, cause: ExitCause, seconds: float | None = None) -> None:
        """Retries or buries an event that killed its executor, or settles it as cancelled if it was."""
        if event.cancelled is not None:
            reason = "it was cancelled, and its process was killed, because it did not end"
            self.settle_cancellation(event, event.cancelled, reason)
            return
        options = self.retry_options(event)
        queue_policy = self._queues[event.delivery.queue].declaration.policy
        if cause.kind is ExitKind.TIME_LIMIT and queue_policy.buries_failed_batches:
            options = structs.replace(options, max_attempts=1)
        verdict = policy.after_crash(event.delivery.message, cause, options, self.moment())
        error = cause.describe()
        self._outcomes.count_failure(event.delivery, f"a crash: {error}", "", verdict)
        if isinstance(verdict, RescheduleVerdict) and self._must_record_ending(event):
            self.record_interruption([event], error, seconds)  # Its handler decides whether it runs again.
        else:
            self._log.record_verdict(event.delivery, verdict, seconds, error=error)
        if isinstance(verdict, BuryVerdict) and self._must_record_ending(event):
            verdict = policy.mark_unrecorded(verdict, UnrecordedEnding.FAILED)
        self._carry_out(event, verdict, policy.reply_to_burial("Crashed", verdict))

    def _must_record_ending(self, event: InFlightEvent, failure: Failed | None = None) -> bool:
        """Returns whether only the consumer can tell the extensions, if the event ends with this outcome."""
        return self._queues[event.delivery.queue].recovery.must_record_ending(failure)

    def apply_reported_verdict(self, event: InFlightEvent, verdict: Verdict) -> None:
        """Carries out the verdict of the consumer that had the event before, and has logged its outcome."""
        self._carry_out(event, verdict)

    def record_interruption(self, events: Sequence[InFlightEvent], reason: str, seconds: float | None = None) -> None:
        """Records in the history that events of one queue were interrupted, except cancelled ones. It settles
        none."""
        deliveries = [event.delivery for event in events if event.cancelled is None]
        if deliveries:
            self._log.interrupted(deliveries, reason, seconds)

    def count_interruption(
        self, event: InFlightEvent, cause: ExitCause, seconds: float | None = None, *, is_cut_off: bool = False
    ) -> None:
        """Counts a crash for an event whose start was recorded, and settles it if it was cancelled or has
        reached ``max_crashes``. Otherwise pass it to ``wait_again``, so that its handler learns of the crash at once.
        With ``is_cut_off``, the history names the shutdown instead of the ``cause``."""
        crashes = h.number(event.delivery.message.headers, h.CRASHES) + 1
        if event.cancelled is not None or crashes >= self.retry_options(event).max_crashes:
            self.settle_crash(event, cause, seconds)
            return
        error = cause.describe()
        reason = CUT_OFF if is_cut_off else error
        self.record_interruption([event], reason, seconds)
        # Only its handler knows whether it runs again.
        log.warning("job %s was interrupted: %s", describe_event(event.delivery), error)
        self._outcomes.count_failure(event.delivery, f"a crash: {error}")
        event.add_headers({h.CRASHES: crashes, h.LAST_ERROR: error})

    def take_back(self, events: Sequence[InFlightEvent], alone: bool) -> list[QueueState]:
        """Does what ``wait_again`` does, for events that an executor has given back. Those that a shutdown has
        interrupted are recorded first, in the same way as if their executor had been killed."""
        for event in events:
            if event.cut_off_after is None:
                continue
            if event.is_start_recorded:
                self.count_interruption(
                    event, ExitCause(ExitKind.STOPPED_BY_CONSUMER), event.cut_off_after, is_cut_off=True
                )
            else:
                self.record_interruption([event], CUT_OFF, event.cut_off_after)
        unsettled_events = [event for event in events if event.state is not InFlightState.SETTLED]
        return self.wait_again(unsettled_events, alone=alone)

    def bury_oversized(self, event: InFlightEvent, max_bytes: int) -> None:
        """Buries an event that exceeds its queue's ``max_bytes``."""
        verdict = policy.bury_oversized(event.delivery.message, max_bytes, self.moment())
        self._log.record_verdict(event.delivery, verdict)
        self._carry_out(event, verdict, policy.reply_to_burial("TooLarge", verdict))

    def resume_burial(self, event: InFlightEvent) -> None:
        """Buries an event whose burial was postponed, without running it again."""
        self._carry_out(event, policy.resume_burial(event.delivery.message.headers))

    def postpone_for_newer_code(self, event: InFlightEvent, reason: str) -> None:
        """Postpones an event that only newer code can read, as if an executor had found that out."""
        error = ErrorInfo("", reason)
        failure = Failed(FailureKind.NEWER, error, "", 0.0, 0.0, queue=event.delivery.queue, places=[])
        self._settle_failure(event, failure)

    def drop_duplicate(self, event: InFlightEvent, kept_id: str) -> None:
        """Drops an event that ``unique_by`` has found to be a duplicate. ``kept_id`` is the id of the event that does
        its work, if that is known."""
        rules = self._queues[event.delivery.queue].declaration.keys
        reason = REPLACED
        if rules is not None:
            uniqueness = rules.uniqueness_of(event.delivery.message.headers)
            if uniqueness is not None and uniqueness.keep == "first":
                reason = SKIPPED
        if kept_id:
            reason += f": {kept_id}"
        self._log.replaced(event.delivery, reason)
        self._drop_unstarted(event, reason)

    def discard_item(self, event: InFlightEvent) -> None:
        """Acknowledges an item of an abandoned step without a trace. Its flow logs one line for all of them."""
        self._carry_out(event, AckVerdict())

    def drop_missed_tick(self, event: InFlightEvent) -> None:
        """Drops a tick that a later time of its schedule has replaced."""
        reason = "it has waited until a later time of its schedule was due"
        self._log.expired(event.delivery, reason)
        self._drop_unstarted(event, reason)

    def _drop_unstarted(self, event: InFlightEvent, reason: str) -> None:
        headers = event.delivery.message.headers
        verdict: Verdict = AckVerdict()
        if self._stores_endings(event.delivery.queue, headers):
            burial = policy.make_burial(headers, reason, "", self.moment())
            verdict = policy.mark_unrecorded(burial, UnrecordedEnding.REPLACED)
        self._carry_out(event, verdict)

    def give_id(self, event: InFlightEvent) -> None:
        """Replaces an event without an id by a copy with an id, which stays the same at every delivery."""
        self._carry_out(event, RescheduleVerdict(event.delivery.message.headers, 0.0))

    def mark_suspect(self, event: InFlightEvent) -> None:
        """Replaces a suspect about which the broker keeps no notes by a copy with a header that marks it."""
        self._carry_out(event, policy.mark_suspect(event.delivery.message))

    def postpone(self, event: InFlightEvent, delay: float) -> None:
        """Reschedules an unstarted event for ``delay`` seconds later, without counting an attempt."""
        self.postponed_until = max(self.postponed_until, time.monotonic() + delay)
        headers = event.delivery.message.headers
        postponements = h.number(headers, h.PUT_OFF) + 1
        self._carry_out(event, RescheduleVerdict(h.rescheduled(headers, put_off=postponements), delay))

    def give_back(self, events: Sequence[InFlightEvent]) -> None:
        """Returns unstarted events to the broker. A suspect is marked, so that any consumer isolates it. An event
        whose start may have been recorded returns without that record."""
        returning_events = []
        for event in events:
            queue = self._queues[event.delivery.queue]
            queue.gate.note_returned(event)
            if event.is_start_recorded:
                event.keep_place()
                self._carry_out(event, RescheduleVerdict(h.rescheduled(event.delivery.message.headers), 0.0))
                continue
            if event.is_start_noted or queue.suspects.is_remembered(event):
                self._note_return(event, queue)
            returning_events.append(event)
        if returning_events:
            self._in_flight.remove(returning_events)
            self._session.give_back([event.delivery for event in returning_events])

    def _note_return(self, event: InFlightEvent, queue: QueueState) -> None:
        """Withdraws the event's noted start, and marks the event in place if it is a suspect."""
        headers = dict(event.delivery.message.headers)
        if h.SUSPECT in headers or queue.suspects.is_remembered(event):
            headers[h.SUSPECT] = True
        if not h.needs_worker(headers):
            headers.pop(h.NEEDS_WORKER, None)
        queue.suspects.forget(event)
        self.tasks.start(self._session.note(event.delivery, headers))

    def _carry_out(self, event: InFlightEvent, verdict: Verdict, reply: Reply | None = None) -> None:
        """Marks the event as settled, and acknowledges, reschedules or buries it as the verdict says. If the event is
        a request, sends ``reply`` first."""
        event.settle(verdict)
        if reply is not None and h.REPLY_TO in event.delivery.message.headers:
            self.tasks.start(self._send_reply(event, reply))
        else:
            self.resume(event)

    async def _send_reply(self, event: InFlightEvent, reply: Reply) -> None:
        ending = "has run to its end"
        if h.ERROR in reply.headers:
            ending = "has failed or was cancelled"
            self._log.answered(event.delivery, str(reply.headers[h.ERROR]))
        try:
            await self._session.reply(event.delivery, reply)
        except Exception:
            log.exception(
                "job %s %s, but its reply cannot be sent because of the error below. Its caller will time out, and "
                "the job is not retried for this",
                describe_event(event.delivery),
                ending,
            )
        self.resume(event)

    def resume(self, event: InFlightEvent) -> None:
        """Carries out the event's stored verdict, or keeps it for the redelivery if the delivery is invalid."""
        verdict = event.verdict
        if verdict is None:  # The event was redelivered during ``_record_ending``.
            return
        if not event.is_delivery_valid:
            self._keep_for_redelivery(event, verdict)
        elif isinstance(verdict, BuryVerdict) and h.UNRECORDED in verdict.headers:
            event.withhold_verdict()
            self.tasks.start(self._record_ending(event, verdict))
        elif isinstance(verdict, AckVerdict):
            self._acknowledge([event])
        elif isinstance(verdict, RescheduleVerdict) and self._waits_here(event):
            self._retry_here(event, verdict)
        else:
            self.tasks.start(self._replace(event, verdict))

    def _waits_here(self, event: InFlightEvent) -> bool:
        """Returns whether the event keeps its place only if this consumer holds it until its retry."""
        gate = self._get_gate(event)
        return gate.keeps_place(event) and not gate.retries_in_broker(event)

    def _retry_here(self, event: InFlightEvent, verdict: RescheduleVerdict) -> None:
        """Holds the event until its retry, and notes its counts and its time for the next consumer."""
        headers = verdict.headers | {h.NOT_BEFORE: self.moment().now + verdict.delay}
        event.wait_for_retry(headers)
        self._get_gate(event).delay_here(event, verdict.delay)
        self.tasks.start(self._session.note(event.delivery, headers))

    async def _record_ending(self, event: InFlightEvent, verdict: BuryVerdict) -> None:
        """Has the event's ending recorded, and then buries or discards it. Meanwhile the event has no verdict, which
        another consumer could carry out too."""
        problem = await self._hooks.before_burial(event.delivery, verdict.headers)
        if problem:
            self._postpone_burial(event, verdict, problem)
        else:
            self._carry_out(event, policy.after_recording(verdict))

    async def _replace(self, event: InFlightEvent, verdict: RescheduleVerdict | BuryVerdict) -> None:
        """Reschedules or buries the event. A burial calls its hooks first, and is postponed if it cannot be recorded.
        If storing raises, buries the event without its headers, and if that raises too, returns it to the broker
        after a delay."""
        delivery = event.delivery
        if isinstance(verdict, BuryVerdict):
            problem = await self._hooks.before_burial(delivery, verdict.headers)
            if problem:
                if event.delivery is delivery:  # Otherwise its redelivery is being buried.
                    self._postpone_burial(event, verdict, problem)
                return
        try:
            if isinstance(verdict, BuryVerdict):
                is_stored = await self._session.bury(delivery, verdict.headers)
            else:
                is_stored = await self._reschedule(event, verdict)
        except Exception as error:
            log.exception(
                "job %s cannot be put back in the broker, so it becomes a dead letter without its headers. Fix the "
                "error below, then requeue the job",
                describe_event(delivery),
            )
            reason = f"it could not be put back: {type(error).__name__}: {error}"
            hooks_have_run = isinstance(verdict, BuryVerdict)
            verdict = policy.make_burial({}, reason, "", self.moment())
            self._log.record_verdict(delivery, verdict)
            try:
                # The hooks need the event's own headers, which say who waits for it.
                headers = policy.make_burial(delivery.message.headers, reason, "", self.moment()).headers
                if not hooks_have_run and (problem := await self._hooks.before_burial(delivery, headers)):
                    raise PostroomError(f"its burial cannot be recorded: {problem}")
                is_stored = await self._session.bury(delivery, verdict.headers)
            except Exception:
                log.exception(
                    "job %s cannot be stored as a dead letter either, so it returns to its queue in %g s and will "
                    "run again",
                    describe_event(delivery),
                    GIVE_BACK_DELAY,
                )
                await asyncio.sleep(GIVE_BACK_DELAY)
                if event.is_delivery_valid and event.delivery is delivery:
                    self.give_back([event])
                return
        if not is_stored:
            self._keep_for_redelivery(event, verdict)
            return
        self._in_flight.note_acknowledged([event.delivery])
        self._in_flight.forget(event)
        gate = self._get_gate(event)
        if isinstance(verdict, RescheduleVerdict):
            # Its followers must wait for the retry, which any consumer may run.
            self.give_back(gate.withdraw_followers(event))
        gate.note_finished([event])

    async def _reschedule(self, event: InFlightEvent, verdict: RescheduleVerdict) -> bool:
        """Has the broker store the event with the verdict's headers, and returns whether it has."""
        delivery = event.delivery
        headers = verdict.headers
        if self._get_gate(event).retries_in_broker(event):  # Any consumer must be able to find the retry's time.
            headers = headers | {h.NOT_BEFORE: self.moment().now + verdict.delay}
        if h.NEWER_SINCE in headers:  # An event that waits for newer code has used no rate.
            event.refund_rate()
        self.delayed_ticks.add(delivery.queue, delivery.message.id, verdict.delay)
        if event.keeps_place:
            return await self._session.put_back(delivery, headers)
        return await self._session.reschedule(delivery, headers, verdict.delay)

    def _postpone_burial(self, event: InFlightEvent, verdict: BuryVerdict, problem: str) -> None:
        """Logs the ``problem``, and reschedules the event so that its burial is tried again later. It waits like a
        retry, and so occupies no part of its queue's prefetch."""
        postponement = policy.postpone_burial(verdict, self.moment().now)
        text = (
            "job %s has failed permanently, but is not a dead letter yet, because its flow or its result cannot be "
            "updated. Postroom tries that update again in %s. Reason: %s"
        )
        log.error(text, describe_event(event.delivery), format_run_time(postponement.delay), problem)
        self._outcomes.count_failure(event.delivery, "a burial that cannot be recorded")
        self._carry_out(event, postponement)

    def _keep_for_redelivery(self, event: InFlightEvent, verdict: Verdict) -> None:
        event.settle(verdict)
        self._in_flight.remember(event)

    # Background tasks

    async def note_start(self, event: InFlightEvent) -> None:
        """Records at the broker that a redelivered event is about to start. If this consumer dies, the event becomes
        a suspect."""
        event.note_suspicious_start()
        await self._session.note(event.delivery, event.delivery.message.headers | {h.STARTED: True})

    async def note_alone(self, event: InFlightEvent) -> None:
        """Records at the broker that a suspect is about to run as the only event. Only then can the suspect be blamed
        if this consumer dies."""
        event.note_suspicious_start()
        headers = {**event.delivery.message.headers, h.SUSPECT: event.delivery.returns + 1}
        if await self._session.note(event.delivery, headers):
            event.replace_headers(headers)

    async def note_accompanied(self, event: InFlightEvent) -> None:
        """Records at the broker that other events may run beside a suspect. If this consumer dies, the suspect is not
        blamed, but gets the next one to itself."""
        event.note_suspicious_start()
        event.add_headers({h.SUSPECT: True, h.NEEDS_WORKER: event.delivery.returns + 1})
        await self._session.note(event.delivery, event.delivery.message.headers)

    async def finish_before_exit(self, seconds: float) -> None:
        """Waits up to ``seconds`` for the background tasks. For the last ``STORING_TIME``, burials no longer wait for
        their hooks, so that they are stored or postponed in time."""
        await self.tasks.wait(seconds - STORING_TIME)
        self._hooks.stop_waiting()
        deadline = time.monotonic() + STORING_TIME
        while self.tasks.running:  # A burial may start another task.
            seconds_left = deadline - time.monotonic()
            if seconds_left <= 0:
                return
            await self.tasks.wait(seconds_left)

    def _get_gate(self, event: InFlightEvent) -> Gate:
        return self._queues[event.delivery.queue].gate

    def retry_options(self, event: InFlightEvent) -> RetryOptions:
        """Returns the options that decide about the event's retries. A job on a shared queue has its own."""
        declaration = self._queues[event.delivery.queue].declaration
        gate = self._get_gate(event)
        jobs = declaration.jobs or {}
        job = jobs.get(h.name_of(event.delivery.message.headers), declaration)
        return RetryOptions(
            max_attempts=job.max_attempts,
            backoff=job.backoff,
            retry_for=job.retry_for,
            max_crashes=declaration.max_crashes,
            in_place=gate.keeps_place(event),
            handles_last_crash=declaration.policy.handles_last_crash,
            in_lines=gate.retries_in_broker(event),
            until_next_run=until_next_run(event.delivery.message.headers, self.moment().now),
        )
