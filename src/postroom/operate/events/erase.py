"""Erases the jobs that have a value, such as a person's email address, wherever Postroom stores their data.

It cannot reach disk space that the database has not reused yet, live events, the hashes in RabbitMQ's history stream,
or an unquoted word of an error in a consumer's memory or in ``alerts.stream``. On RabbitMQ, the ready event of a flow
is only marked as cancelled.
"""

import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from functools import cache, partial
from inspect import Parameter
from typing import Final

from msgspec import Struct

from postroom.base.databases.tables import MissingTables
from postroom.base.formatting import format_count, pluralize
from postroom.base.policy.report import have_all_answered
from postroom.base.system.annotations import signature
from postroom.base.system.threads import refuse_on_a_loop
from postroom.base.text.matching import Value
from postroom.base.wire.message import Message
from postroom.base.wire.reserved_names import SCHEDULES
from postroom.base.wire.states import CancelOutcome, EventState
from postroom.brokers.base import Broker
from postroom.brokers.interface.inspection import Figures, InspectedEvent, MissingQueue
from postroom.brokers.questions import ANSWER_TIMEOUT
from postroom.core.history.attempt import RecordedAttempt
from postroom.core.history.recorder import MAX_RETRY_INTERVALS, WRITE_INTERVAL
from postroom.core.history.store import store_of
from postroom.core.publish.cancel import cancel
from postroom.core.queues import roles
from postroom.core.queues.deleted_events import DeletedEvents
from postroom.core.relay.sources import OutboxSource, publish_unrelayed, relayed_sources
from postroom.core.runtime import runtime
from postroom.core.runtime.attempt import running
from postroom.core.runtime.erasure import Erasure, Stage
from postroom.core.runtime.extension import CancelRequest, Extension
from postroom.core.runtime.found_jobs import has_tasks, job_key
from postroom.core.runtime.runtime import current, settings
from postroom.errors import PostroomError
from postroom.operate.held_back import has_work_set_aside
from postroom.operate.queue_names import known_queues

from . import audit, dead
from .contents import tenant_names
from .erase_callers import describe_later_records, find_callers, parent_flow
from .erase_history import HistorySearch

MIN_LENGTH: Final = 3
"""A shorter value needs the name of its field, because it would match the events of many people."""

NEVER_ERASED: Final = (
    "Postroom cannot erase the value from these places:\n- logs, backups and disk space that the database has not "
    "reused yet\n- binary or encoded payloads\n- live events and the ids of finished jobs, before they expire\n- "
    "attempts that a worker could not write to the history yet, and jobs that are enqueued meanwhile\n- a Celery "
    "result backend other than Postroom's\nIf an error message has the value as an ordinary word, it may stay in "
    "the list of problems, and in the record of alerts for at least 7 days after the problem is resolved.\nIn a "
    "finished job's arguments, a name is not found within a longer text. Positional arguments have names only in "
    "Celery's and Django's tasks, so user_id=7 misses them elsewhere. To match that value in any position, erase "
    "args=7."
)
AGAIN: Final = "erase again"
PAGE_SIZE: Final = 500
RECORDER_TIMEOUT: Final = (MAX_RETRY_INTERVALS + 2) * WRITE_INTERVAL
"""Seconds for which consumers may take to write their attempts. This exceeds their longest pause after a failure."""
POLL_INTERVAL: Final = 0.2


class Erased(Struct, frozen=True):
    """The answer of ``erase``.

    Attributes:
        counts: How many items were erased in each place, or were found there in a dry run.
        left: A sentence for each place that is known to have been missed. It is empty if there is none.
        never_reached: A text about the places that no erasure reaches, such as logs and backups.
    """

    counts: dict[str, int]
    left: list[str]
    never_reached: str = NEVER_ERASED


def erase(value: str, *, dry_run: bool = False, reason: str = "") -> Erased:
    """Erases all that Postroom stores with this value, as ``postroom erase`` does, and records that in the audit log.

    It reads all queues, results and the history, so call it in a job. That job is left alone, although its arguments
    may contain the value, and so are the flows that wait for it and their steps. Call it outside a transaction, whose
    locks it may otherwise wait for. Like the command, it first imports the application's jobs and Celery's tasks.

    Args:
        value: A whole value, such as an email address, or a field and its value, such as ``"user_id=7"``.
        dry_run: Only counts what would be erased.
        reason: Why it is erased, for the audit log.

    Raises:
        BrokerError: The broker is unavailable.
        PostroomError: The value is no text or has fewer than 3 characters, or the call would block an event loop.
    """
    refuse_on_a_loop("erase", "aerase")
    if not isinstance(value, str):
        raise PostroomError(f'erase takes a text, not {type(value).__name__}: name its field, as in "user_id=7"')
    current().registry.import_handlers()
    attempt = running.get()
    actor = audit.Actor("the application" if attempt is None else f"job {attempt.queue}", "Python")
    return erase_as(actor, runtime.broker(), Value(value), dry_run=dry_run, reason=reason, is_in_application=True)


async def aerase(value: str, *, dry_run: bool = False, reason: str = "") -> Erased:
    """Erases a value like ``erase``, from async code."""
    call = partial(erase, value, dry_run=dry_run, reason=reason)
    database = current().database
    if database is not None:
        return await database.call_in_thread(call)
    return await current().workers.call_in_thread(call)


def erase_as(
    actor: audit.Actor, broker: Broker, value: Value, *, dry_run: bool, reason: str, is_in_application: bool = False
) -> Erased:
    """Does what ``erase`` does, on this broker and in the name of ``actor``."""
    erasure = erase_value(broker, value, delete=not dry_run, is_in_application=is_in_application)
    if not dry_run:
        places = ", ".join(f"{place} ({format_count(number)})" for place, number in erasure.counts.items())
        rest = ", but not everywhere" if erasure.left else ""
        description = value.removed_from(f"erased a value{rest}: {places or 'nothing had it'}")
        audit.record_change(broker, actor, "erase", "", description, value.removed_from(reason))
    return Erased(dict(erasure.counts), erasure.left)


def erase_value(broker: Broker, value: Value, delete: bool, *, is_in_application: bool = False) -> Erasure:
    """Counts the items that contain the value and, with ``delete``, erases them. A place that fails is reported, and
    the others are still erased. Raises PostroomError if the value is too short, and BrokerError.
    ``is_in_application`` means that the application itself calls, so that no setting needs to name it."""
    if len(value.text) < MIN_LENGTH:
        raise PostroomError(f"{value.text!r} would match too much: name its field, as in customer_id=7")
    callers = find_callers(broker)
    caller_ids = frozenset((queue, message.id) for queue, message in callers)
    erasure = Erasure(broker, value, delete, caller_ids, cache(_parameters_of))
    erasure.left += describe_later_records(callers, value)
    if not callers:
        publish_unrelayed()
    has_workers = not current().workers.release_held()
    queues = known_queues(broker)
    all_figures = broker.all_figures(queues)
    consumers = {queue: figures.consumers for queue, figures in all_figures.items() if isinstance(figures, Figures)}
    knows_application = settings().app is not None or is_in_application
    eraser = _CoreEraser(erasure, consumers if has_workers else None)
    eraser.find_jobs(queues)
    if delete and erasure.jobs.all_keys():
        erasure.stage = Stage.RELATED
        eraser.erase_from_history()
        eraser.erase_from_extensions()
    erasure.stage = Stage.ALL
    if not knows_application:
        erasure.left.append(
            "The application's database and, on RabbitMQ, its queues were not searched. Name the application with "
            "--app MODULE, and erase again."
        )
    elif _may_lack_declarations(broker, queues):
        erasure.left.append(
            "This process may not have imported all of the application's jobs, so their data may have been missed. "
            f"Name the application in POSTROOM_APP, and {AGAIN}."
        )
    # The places are in the order in which an event passes them, so that it cannot slip into one that is done.
    for source in relayed_sources():
        with erasure.place(f"The outbox in {source.name}"):
            eraser.erase_from_outbox(source)
    eraser.erase_from_queues(queues)
    eraser.find_latest_jobs()
    eraser.erase_from_extensions()
    if delete and erasure.has_failed:
        erasure.left.append(
            "The history keeps the value for now, because Postroom needs it to find the data that could not be "
            f"erased. Fix the errors above, and {AGAIN}."
        )
    else:
        eraser.erase_from_history(keeps_links=delete and not knows_application)
    eraser.report_missed_parts()
    with erasure.place("The audit log"):
        eraser.erase_from_audit_log()
    erasure.counts = +erasure.counts  # This removes the counts that are zero.
    erasure.left = list(dict.fromkeys(erasure.left))  # A place may have failed in several stages.
    return erasure


def _may_lack_declarations(broker: Broker, queues: list[str]) -> bool:
    """Returns whether nothing names the application, and it may have queues that this process has not declared. The
    arguments of flows and tasks get their names from the declaration."""
    registry = current().registry
    if settings().app is not None or registry.has_framework:
        return False
    if not broker.lists_queues:
        return True
    return any(queue not in registry.queues and queue != SCHEDULES for queue in queues)


def _parameters_of(queue: str, task: str) -> Sequence[str]:
    """Returns the names of a task's positional arguments, or of the only argument of a job or a flow."""
    kinds = Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD
    for extension in current().extensions.select(Extension.task_function):
        function = extension.task_function(queue, task)
        if function is not None:
            return [name for name, parameter in signature(function).parameters.items() if parameter.kind in kinds]
    assignment = current().registry.assignments.get(queue)
    if assignment is not None and assignment.calls is not None and len(assignment.calls.parameters) == 1:
        return [assignment.calls.parameters[0].name]
    return ()


class _CoreEraser:
    """Erases a value from the stores that belong to no extension. In a dry run, each method only counts.

    ``consumers`` maps each queue to its number of consumers, without those that are stopping. It is None if there is
    none to wait for."""

    def __init__(self, erasure: Erasure, consumers: Mapping[str, int] | None) -> None:
        self._erasure = erasure
        self._broker = erasure.broker
        self._value = erasure.value
        self._consumers = consumers
        self._history = HistorySearch(erasure)
        self._searched_jobs = erasure.jobs.all_keys()
        self._unread_counts: dict[str, int] = {}
        """The queues in which RabbitMQ may hide jobs, each with the number of ready jobs that it has not shown."""

    @property
    def _delete(self) -> bool:
        return self._erasure.delete

    def find_jobs(self, queues: list[str]) -> None:
        """Carries out ``Stage.FIND``. What its dry run counts and misses is discarded, because the last stage meets
        that again."""
        erasure = self._erasure
        saved = erasure.delete, erasure.left
        erasure.stage = Stage.FIND
        erasure.delete = False
        erasure.left = []
        self.erase_from_queues(queues)
        self.erase_from_extensions()
        erasure.delete, erasure.left = saved
        erasure.counts.clear()
        erasure.has_failed = False
        with erasure.place("The history"):
            if self._delete or not erasure.jobs.all_keys():
                self._await_buffered_attempts()
            self._history.find_jobs()
        self._searched_jobs = erasure.jobs.all_keys()

    def find_latest_jobs(self) -> None:
        """Searches the history again, if jobs may have ended or were found since the first stage."""
        with self._erasure.place("The history"):
            may_have_ended = self._delete and self._await_buffered_attempts()
            if may_have_ended or self._erasure.jobs.all_keys() != self._searched_jobs:
                self._history.find_jobs()

    def erase_from_extensions(self) -> None:
        extensions = current().extensions
        for extension in extensions.select(Extension.erase, extensions.stateful):
            extension.erase(self._erasure)

    def erase_from_outbox(self, source: OutboxSource) -> None:
        with closing(source.open()) as database:
            cursor = 0
            try:
                while rows := database.rows_after(cursor, PAGE_SIZE):
                    cursor = rows[-1].number
                    # A cancellation stays, because its event would run without it.
                    row_numbers = [
                        row.number for row in rows if not row.meta.cancel and self._selects(row.queue, row.message)
                    ]
                    if self._delete:
                        database.delete(row_numbers)
                    self._erasure.counts[f"events in the outbox in {source.name}"] += len(row_numbers)
            except MissingTables:
                return

    def erase_from_queues(self, queues: list[str]) -> None:
        broker = self._broker
        self._unread_counts.clear()
        any_delayed = broker.delayed() > 0
        all_figures = broker.all_figures(queues)
        for queue, figures in all_figures.items():
            if isinstance(figures, Figures):
                if broker.counts_exactly and not (
                    figures.ready or figures.in_hand or figures.delayed or figures.dead
                ):
                    continue
                with self._erasure.place(f"The queue {queue}"):
                    has_flows = roles.has_flows(queue, all_figures)
                    self._erase_from_queue(queue, figures, any_delayed=any_delayed, has_flows=has_flows)
            elif not isinstance(figures, MissingQueue):
                self._erasure.left.append(f"The queue {queue} could not be searched: {figures}")
                self._erasure.has_failed = True
        if self._unread_counts:
            self._report_hidden_events()

    def _erase_from_queue(self, queue: str, figures: Figures, *, any_delayed: bool, has_flows: bool) -> None:
        states_by_id: dict[str, EventState] = {}
        read_counts: Counter[EventState] = Counter()
        delayed_ids: set[str] = set()
        deleted_ids: set[str] = set()
        # Flows need more than the deletion of an event.
        in_one_pass = self._delete and not self._broker.deletes_events and not has_flows

        def visit(event: InspectedEvent) -> bool:
            read_counts[event.state] += 1
            if in_one_pass and event.state is EventState.DELAYED:
                delayed_ids.add(event.message.id)
            if self._is_to_erase(queue, event.message):
                states_by_id[event.message.id] = event.state
            return False

        if any_delayed:
            self._broker.browse(queue, EventState.DELAYED, visit)
        if in_one_pass:
            deleted_ids = self._delete_waiting(queue, visit, delayed_ids)
        elif self._broker.shows_events or self._erasure.stage is Stage.ALL:  # RabbitMQ's must be read only once.
            self._broker.browse(queue, EventState.READY, visit)
        if figures.consumers and self._broker.delayed():  # an attempt may have failed between the two scans
            self._broker.browse(queue, EventState.DELAYED, visit)
        unread_count = max(0, figures.ready - read_counts[EventState.READY])
        if not self._broker.shows_events and (figures.consumers or unread_count):
            self._unread_counts[queue] = unread_count
        self._cancel_events(queue, states_by_id, deleted_ids)
        if figures.dead or self._delete:
            self._erase_dead_letters(queue)

    def _is_to_erase(self, queue: str, message: Message) -> bool:
        """Returns whether an unfinished event is selected, and is neither a caller nor a step of one."""
        callers = self._erasure.callers
        if callers and ((queue, message.id) in callers or parent_flow(message) in callers):
            return False
        return self._selects(queue, message)

    def _selects(self, queue: str, message: Message) -> bool:
        """Returns whether an event has the value, is a job that was found, or is a step of a dedicated one."""
        jobs = self._erasure.jobs
        key = job_key(queue, message.id)
        parent = parent_flow(message)
        if parent is not None and parent in jobs.dedicated and jobs.has(parent, message.published):
            jobs.add(key, message.published)
            jobs.dedicated.add(key)
        has_value = self._erasure.in_event(queue, message)
        jobs.note_publish(key, message.published)
        return self._erasure.selects(queue, message.id, message.published, has_value=has_value)

    def _report_hidden_events(self) -> None:
        hidden_jobs = "the jobs that workers hold"
        queues = [queue for queue, count in self._unread_counts.items() if count]
        if queues:
            ready_jobs = pluralize(sum(self._unread_counts.values()), "ready job")
            hidden_jobs = f"{ready_jobs} of {', '.join(queues)}, nor {hidden_jobs}"
        self._erasure.left.append(
            f"RabbitMQ does not show {hidden_jobs}, so they may still contain the value. Wait until they have run, "
            f"and {AGAIN}."
        )

    def _cancel_events(self, queue: str, states_by_id: Mapping[str, EventState], deleted_ids: set[str]) -> None:
        """Cancels and counts the matching events, and reports those that remain."""
        outcomes: Counter[CancelOutcome] = Counter()
        for event_id, state in states_by_id.items():
            outcome = CancelOutcome.CANCELLED
            if self._delete and event_id not in deleted_ids:
                outcome = cancel(CancelRequest(queue, event_id, broker=self._broker, erasure=self._erasure))
            outcomes[outcome] += 1
            if outcome is CancelOutcome.CANCELLED:
                label = "running" if state is EventState.IN_HAND else state
                self._erasure.counts[f"{label} events of {queue}"] += 1
            if outcome in (CancelOutcome.TOO_LATE, CancelOutcome.UNCONFIRMED):
                self._erasure.started.add((queue, event_id))
            else:
                self._erasure.cancelled.add(job_key(queue, event_id))
        started_count = outcomes[CancelOutcome.TOO_LATE] + outcomes[CancelOutcome.UNCONFIRMED]
        if started_count:
            self._erasure.left.append(
                f"{pluralize(started_count, 'job')} of {queue} had started, and may store the value again. Wait for "
                f"the end of these jobs, and {AGAIN}."
            )
        marked_count = outcomes[CancelOutcome.MARKED]
        if marked_count:
            self._erasure.left.append(
                f"{pluralize(marked_count, 'job')} of {queue} will not run, but RabbitMQ keeps them until "
                "a worker gets them."
            )

    def _erase_dead_letters(self, queue: str) -> None:
        is_selected = partial(self._selects, queue)
        if self._delete:
            count = dead.erase_dead_letters(self._broker, queue, is_selected)
        else:
            count = dead.count_dead_letters(self._broker, queue, is_selected)
        self._erasure.counts[f"dead letters of {queue}"] += count

    def _delete_waiting(
        self, queue: str, visit_ready: Callable[[InspectedEvent], bool], delayed_ids: set[str]
    ) -> set[str]:
        """Deletes the waiting events that contain the value, and returns their ids. On
        RabbitMQ, ``cancel`` would only mark them.

        Calls ``visit_ready`` with each event whose id is not in ``delayed_ids``. That replaces browsing the ready
        events, because events that are read twice would run in isolation."""
        ids = set()

        def choose(message: Message) -> bool:
            if message.id not in delayed_ids:
                visit_ready(InspectedEvent(EventState.READY, message))
            is_chosen = self._is_to_erase(queue, message)
            if is_chosen:
                ids.add(message.id)
            return is_chosen

        with DeletedEvents(self._broker, queue, is_erasure=True) as deletions:
            # A report would store the id, which may be the value.
            self._broker.cancel_many(
                queue,
                choose,
                lambda events: deletions.add([event for event in events if not self._value.in_text(event.id)]),
            )
        return ids

    def erase_from_history(self, *, keeps_links: bool = False) -> None:
        """Erases the details of the selected attempts. ``keeps_links`` spares those of jobs whose results are in the
        application's database, for an erasure that does not know it."""

        def is_to_erase(attempt: RecordedAttempt) -> bool:
            if not self._history.selects(attempt):
                return False
            if keeps_links and (self._broker.results is None or has_tasks(attempt.queue)):
                self._erasure.left.append(
                    f"The history of {attempt.queue} keeps the value until you erase again with --app MODULE."
                )
                return False
            return True

        with self._erasure.place("The history"):
            for attempt in store_of(self._broker).erase(is_to_erase, dry_run=not self._delete):
                self._erasure.counts[f"attempts in the history of {attempt.queue}"] += 1

    def report_missed_parts(self) -> None:
        """Reports what the history cannot forget, and the jobs and flows that may have data of the person."""
        left = self._erasure.left
        store = store_of(self._broker)
        with self._erasure.place("The history"):
            left += self._history.describe_missed_parts()
            if not store.keeps_details and store.find(value=self._value.plain, limit=1):
                left.append(f"The history in {store.where} keeps a hash of the value until it expires.")
                since = store.erased_at(self._value.plain)
                for attempt in store.find(value=self._value.plain, since=since, limit=sys.maxsize):
                    self._erasure.counts[f"search results in the history of {attempt.queue}"] += 1
                if self._delete:
                    store.mark_erased(self._value.plain)
            if not store.keeps_details and any(
                store.find(tenant=name, limit=1) for name in tenant_names(self._value)
            ):
                left.append(f"The value names a tenant, which the history in {store.where} keeps until it expires.")
            if store.find(id=self._value.plain, limit=1):
                left.append("The value is the id of a job, which the history keeps until it expires.")
        with self._erasure.place("What a copied database holds back"):
            if has_work_set_aside(self._broker):
                raise PostroomError("run `postroom adopt` or `postroom adopt --discard`, and erase again")
        left += self._describe_unnamed_arguments()

    def _describe_unnamed_arguments(self) -> Iterator[str]:
        found_keys = self._erasure.jobs.all_keys()
        ids_by_task = defaultdict(list)
        for key, task in self._erasure.unnamed.items():
            if key not in found_keys:
                _, task_id = key
                ids_by_task[task].append(task_id)
        plain = self._value.plain
        for task, ids in ids_by_task.items():
            yield (
                f"{plain} is a positional argument of unknown name in {pluralize(len(ids), 'call')} of {task}, such "
                f"as {ids[0]}. To erase every task with this argument, whatever it means, erase args={plain}."
            )

    def _await_buffered_attempts(self) -> bool:
        """Waits until the consumers have written their buffered attempts, and returns whether they may have had some.
        After a wait in vain, it does not wait again."""
        consumers = self._consumers
        if consumers is None or not self._may_have_buffered_attempts(consumers):
            return False
        reported_count = len(self._erasure.left)
        self._await_recorders(consumers)
        if len(self._erasure.left) > reported_count:
            self._consumers = None
        return True

    def _may_have_buffered_attempts(self, consumers: Mapping[str, int]) -> bool:
        """Returns whether a consumer may have attempts to write, such as those that were just cancelled."""
        if any(consumers.values()):  # One that has only just started has not yet said so in the history.
            return True
        store = store_of(self._broker)
        return store.keeps_details and any(gap.kind == "pending" for gap in store.gaps())

    def _await_recorders(self, consumers: Mapping[str, int]) -> None:
        """Polls the consumers until each has written the attempts that it had recorded at its first answer, for at
        most ``RECORDER_TIMEOUT``. Notes in ``Erasure.left`` if one does not answer or does not catch up."""
        deadline = time.monotonic() + RECORDER_TIMEOUT
        reports = self._broker.reports(consumers, ANSWER_TIMEOUT)
        all_answered = have_all_answered(reports, {queue: count for queue, count in consumers.items() if count})
        if not all_answered:
            self._erasure.left.append(
                "A worker does not answer, or runs with --in-process, and may yet write the value to the history. "
                f"Wait a moment, and {AGAIN}."
            )
            time.sleep(2 * WRITE_INTERVAL)  # A silent consumer gets time for a write.
        target_counts = {report.consumer: report.history.recorded for report in reports if report.history}
        while True:
            for report in reports:
                if report.history and report.history.written >= target_counts.get(report.consumer, 0):
                    target_counts.pop(report.consumer, None)
            if not target_counts:
                return
            if time.monotonic() >= deadline:
                self._erasure.left.append(
                    f"The worker {min(target_counts)} could not write its latest attempts to the history yet, and "
                    f"they may contain the value. Wait until it has, and {AGAIN}."
                )
                return
            time.sleep(POLL_INTERVAL)
            reports = self._broker.reports(consumers, ANSWER_TIMEOUT)

    def erase_from_audit_log(self) -> None:
        count = audit.redact(self._broker, self._value, change=self._delete)
        if self._broker.results is not None:
            self._erasure.counts["mentions in the audit log"] += count
        elif count:
            self._erasure.left.append(
                f"The audit log has {pluralize(count, 'mention')} of the value, which RabbitMQ keeps for at least 7 "
                "days. Postroom cannot erase them earlier."
            )
