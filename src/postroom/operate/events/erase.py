"""Erases everything that contains a value, such as a person's email address, wherever Postroom stores it."""

import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from contextlib import closing
from functools import partial
from importlib import import_module
from typing import Final

from msgspec import Struct, field

from postroom.base.databases.tables import MissingTables
from postroom.base.formatting import counted
from postroom.base.text.matching import Value
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.brokers.base import Broker, Browsed, EventState, Figures, MissingQueue, ResultsTable, SweepAction
from postroom.core.history.recorder import WRITE_INTERVAL
from postroom.core.history.store import store_of
from postroom.core.queues.queue import SIGNALS_SUFFIX
from postroom.core.relay.sources import Source, sources
from postroom.core.runtime.runtime import current, settings
from postroom.errors import PostroomError
from postroom.extensions.results.results import Results, results_beside
from postroom.extensions.results.states import FlowState
from postroom.operate.queue_names import known

from . import audit, dead, purge
from .contents import CELERY_RESULTS, PAGE_SIZE, Kept, in_attempt, in_kept, in_message, kept_rows

MIN_LENGTH: Final = 3
"""A shorter value needs the name of its field, because it would match the events of many people."""

NEVER_REACHED: Final = (
    "Postroom cannot erase the value from logs, backups and disk space that the database has not reused yet, from "
    "binary or encoded payloads, from live events and the ids of finished events before they expire, from attempts "
    "that a consumer could not write to the history yet, or from events that are published meanwhile."
)
AGAIN: Final = "run this command again"


class Report(Struct):
    """``counts``: how many items each place has, or how many were erased there. ``left``: a sentence for each place
    that may still have the value."""

    counts: Counter[str] = field(default_factory=Counter)
    left: list[str] = []


def erase(broker: Broker, value: Value, delete: bool) -> Report:
    """Counts the items that contain the value and, with ``delete``, erases them. A place that fails is reported, and
    the others are still erased. Raises PostroomError if the value is too short, and BrokerError."""
    if len(value.text) < MIN_LENGTH:
        raise PostroomError(f"{value.text!r} would match too much: name its field, as in customer_id=7")
    erasure = _Erasure(broker, value, delete)
    queues = known(broker)
    if settings().app is None:
        erasure.report.left.append(
            "The application's database and, on RabbitMQ, its queues are not known: name it with --app MODULE."
        )
    # The places are in the order in which an event passes them, so that it cannot slip into one that is done.
    for source in sources():
        erasure.attempt(f"The outbox in {source.name}", partial(erasure.outbox, source))
    any_delayed = broker.delayed() > 0
    for queue, figures in broker.all_figures(queues).items():
        if isinstance(figures, Figures):
            has_flows = queue + SIGNALS_SUFFIX in queues
            erasure.attempt(f"The queue {queue}", partial(erasure.queue, queue, figures, any_delayed, has_flows))
        elif not isinstance(figures, MissingQueue):
            erasure.report.left.append(f"The queue {queue} could not be searched: {figures}")
    database = current().database
    if broker.results is not None:
        erasure.attempt("The results in the broker", partial(erasure.results, broker.results))
    if database is not None:
        erasure.attempt("The results in the application's database", partial(erasure.results, database.results(None)))
    erasure.attempt("The history", erasure.history)
    if "postroom.processors" in sys.modules:  # which needs Django, and is a layer above this one
        erasure.attempt("The tables of Postroom's apps", erasure.processors)
    erasure.attempt("The audit log", erasure.audit_log)
    erasure.report.counts = +erasure.report.counts
    return erasure.report


class _Erasure:
    """Has a method for each place."""

    def __init__(self, broker: Broker, value: Value, delete: bool) -> None:
        self.report = Report()
        self._broker = broker
        self._value = value
        self._delete = delete
        self._has_consumers = False
        self._flows: defaultdict[str, set[str]] = defaultdict(set)  # by queue: those whose event has matched
        self._seen: set[tuple[str, str]] = set()  # the flows and results, which can have rows in two tables

    def attempt(self, place: str, act: Callable[[], None]) -> None:
        try:
            act()
        except PostroomError as error:
            self.report.left.append(f"{place} could not be searched to the end: {error}")

    def outbox(self, source: Source) -> None:
        with closing(source.open()) as database:
            after = 0
            try:
                while rows := database.rows_after(after, PAGE_SIZE):
                    after = rows[-1].number
                    # A cancellation stays, because its event would run without it.
                    found = [
                        row.number for row in rows if not row.meta.cancel and in_message(self._value, row.message)
                    ]
                    if self._delete:
                        database.delete(found)
                    self.report.counts[f"events in the outbox in {source.name}"] += len(found)
            except MissingTables:
                return

    def queue(self, queue: str, figures: Figures, any_delayed: bool, has_flows: bool) -> None:
        self._has_consumers |= bool(figures.consumers)
        found: dict[str, EventState] = {}
        read: Counter[EventState] = Counter()
        delayed: set[str] = set()
        deleted: set[str] = set()
        # Flows and their steps need more than the deletion of an event.
        in_one_pass = self._delete and not self._broker.sees_inside and not has_flows

        def visit(event: Browsed) -> bool:
            read[event.state] += 1
            if in_one_pass and event.state is EventState.DELAYED:
                delayed.add(event.message.id)
            if in_message(self._value, event.message):
                found[event.message.id] = event.state
            return False

        if any_delayed:
            self._broker.browse(queue, EventState.DELAYED, visit)
        if in_one_pass:
            deleted = self._delete_waiting(queue, visit, delayed)
        else:
            self._broker.browse(queue, EventState.READY, visit)
        if figures.consumers and self._broker.delayed():  # an attempt may have failed between the two scans
            self._broker.browse(queue, EventState.DELAYED, visit)
        if not self._broker.sees_inside and (figures.consumers or figures.ready > read[EventState.READY]):
            hidden = f"the events of {queue} that consumers hold"
            if (unread := figures.ready - read[EventState.READY]) > 0:
                hidden = f"{counted(unread, 'ready event')} of {queue}, nor those that consumers hold"
            self.report.left.append(
                f"RabbitMQ does not show {hidden}: {AGAIN} when the events that wait now have run."
            )
        answers: Counter[bool | None] = Counter()
        for event_id, state in found.items():
            answer = self._cancel(queue, event_id) if self._delete and event_id not in deleted else True
            answers[answer] += 1
            if answer:
                self.report.counts[f"{'running' if state is EventState.IN_HAND else state} events of {queue}"] += 1
        if answers[False]:
            self.report.left.append(f"{counted(answers[False])} of {queue} had started: {AGAIN} after their end.")
        if answers[None]:
            self.report.left.append(
                f"{counted(answers[None])} of {queue} will not run, but RabbitMQ keeps them until a consumer "
                "gets them."
            )
        if figures.dead or self._delete:
            chosen = partial(in_message, self._value)
            self.report.counts[f"dead letters of {queue}"] += (
                dead.move(self._broker, [queue], chosen, SweepAction.DROP, lambda _: None)
                if self._delete
                else dead.pinned(self._broker, [queue], chosen, lambda _: None)[1]
            )

    def _delete_waiting(self, queue: str, visit_ready: Callable[[Browsed], bool], delayed: set[str]) -> set[str]:
        """Deletes the matching events, which ``_cancel`` would only mark on RabbitMQ, and returns their ids. This
        takes the place of browsing the ready events, because those that are read twice would run in isolation."""
        ids = set()

        def choose(message: Message) -> bool:
            if message.id not in delayed:
                visit_ready(Browsed(EventState.READY, message))
            is_chosen = h.STEP not in message.headers and in_message(self._value, message)
            if is_chosen:
                ids.add(message.id)
            return is_chosen

        self._broker.cancel_many(queue, choose)
        return ids

    def _cancel(self, queue: str, event_id: str) -> bool | None:
        """Cancels an event. That of a flow that has begun counts as done, because ``results`` reports on the flow."""
        stored = results_beside(self._broker, queue)
        own = stored.one(event_id) if stored else None
        if own is None:
            return purge.cancel(self._broker, queue, event_id)
        if Kept(queue, event_id, own).is_unfinished_flow:
            self._flows[queue].add(event_id)
            return True
        return self._broker.cancel(queue, event_id, False)

    def results(self, table: ResultsTable) -> None:
        found, self._flows = self._flows, defaultdict(set)
        for kept in kept_rows(table):
            if in_kept(self._value, kept):
                found[kept.queue].add(kept.event)
        for queue, events in found.items():
            stored = results_beside(self._broker, queue)
            cancelled = 0
            for event in events:
                own = stored.one(event) if stored else None
                unfinished = own is not None and Kept(queue, event, own).is_unfinished_flow
                if (queue, event) not in self._seen:
                    self._seen.add((queue, event))
                    kind = "unfinished flows" if unfinished else "results and checkpoints"
                    self.report.counts[
                        "results of Celery's tasks" if queue == CELERY_RESULTS else f"{kind} of {queue}"
                    ] += 1
                if not self._delete:
                    continue
                if own and unfinished and own.state != FlowState.DEAD:
                    # Without its checkpoints, its finished steps would run again.
                    purge.cancel(self._broker, queue, event)
                    cancelled += 1
                    continue
                if unfinished:
                    dead.move(self._broker, [queue], dead.with_id(event), SweepAction.DROP, lambda _: None)
                Results(table, queue).forget(event)
            if cancelled:
                self.report.left.append(
                    f"{counted(cancelled, 'flow')} of {queue} must end first. A flow that waits is cancelled, and "
                    f"needs its checkpoints to compensate: {AGAIN} after its end."
                )

    def history(self) -> None:
        store = store_of(self._broker)
        # Consumers still buffer their latest attempts, also those of the events that were just cancelled. One that
        # has only just started has not yet said so in the history.
        if self._delete and (
            self._has_consumers or (store.keeps_details and any(gap.kind == "pending" for gap in store.gaps()))
        ):
            time.sleep(2 * WRITE_INTERVAL)
        for attempt in store.erase(partial(in_attempt, self._value), dry_run=not self._delete):
            self.report.counts[f"attempts in the history of {attempt.queue}"] += 1
        if not store.keeps_details and store.find(value=self._value.plain, limit=1):
            self.report.left.append(f"The history in {store.where} keeps a hash of the value until it expires.")
        if store.find(id=self._value.plain, limit=1):
            self.report.left.append("The value is the id of an event, which the history keeps until it expires.")

    def processors(self) -> None:
        self.report.counts.update(import_module("postroom.processors.erasing").erase(self._value, self._delete))

    def audit_log(self) -> None:
        number = audit.redact(self._broker, self._value, self._delete)
        if self._broker.results is not None:
            self.report.counts["mentions in the audit log"] += number
        elif number:
            self.report.left.append(
                f"The audit log has {counted(number, 'mention')}, which RabbitMQ keeps for 7 days."
            )
