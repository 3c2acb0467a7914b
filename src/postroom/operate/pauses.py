"""Pauses and resumes queues for the commands and the dashboard, and finds out whether the workers have stopped.

``name`` is what the operator has named: a queue, a group or ``ALL_QUEUES``. ``queues`` are those that it stands for.
"""

import os
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Final

from msgspec import Struct

from postroom.base.formatting import describe_duration, pluralize
from postroom.base.policy.controls import PAUSE_DELAY
from postroom.base.policy.report import ConsumerReport
from postroom.base.system import process_tree
from postroom.base.wire.flow_queues import QueueRole
from postroom.base.wire.reserved_names import ALL_QUEUES
from postroom.brokers.base import Broker
from postroom.brokers.interface.inspection import Figures
from postroom.brokers.merged_reports import expanded
from postroom.brokers.questions import ANSWER_TIMEOUT, Answer, ReportQuestion
from postroom.brokers.typed_stream import CLOCK_TOLERANCE, DecodedEntry, TypedStream
from postroom.core.consumer.reporting import work_notices
from postroom.core.consumer.reporting.work_notices import WorkNotice
from postroom.core.publish.limits import wait_for_key_pause
from postroom.core.queues.roles import role_of
from postroom.errors import BrokerError
from postroom.operate.events.audit import Actor, AuditEntry, latest_pauses, record_change
from postroom.operate.queue_names import existing_figures, known_queues, with_parts

CONFIRM_TIMEOUT: Final = 5.0
"""Seconds in which the workers must confirm a pause."""
BROADCAST_TIMEOUT: Final = 0.5
"""Seconds for one round of answers on a broker that cannot tell when all workers have answered."""
POLL_INTERVAL: Final = 0.2


class Activity(Struct, frozen=True):
    """What the workers of paused queues still do.

    Attributes:
        busy: The reports of the workers that run jobs.
        unknown: A sentence for each reason why jobs may still start, or may run unseen.
    """

    busy: list[ConsumerReport]
    unknown: list[str]


def without_signals(name: str, queues: list[str]) -> list[str]:
    """Returns the queues of a group that a pause stops. A flow's signals go on, so that it can be cancelled."""
    return [queue for queue in queues if queue == name or role_of(queue) is not QueueRole.SIGNALS]


def pause(broker: Broker, name: str, queues: list[str], actor: Actor, reason: str) -> AuditEntry | None:
    """Pauses the queues. One that is paused already keeps its operator, time and reason. If that holds for all of
    them, it returns the earlier pause. Follow it with ``PauseWatch.wait``. Raises BrokerError."""
    paused_before = [queue for queue in queues if broker.is_paused(queue)]
    for queue in queues:  # This comes first, so that a slow audit log does not delay the pause.
        broker.pause(queue)
    earlier = _find_pauses(broker, paused_before)
    kept = []
    for queue in queues:
        first = earlier.get(queue)
        if first is not None and first.named in ("", name, *queues):
            kept.append(first)
            continue
        # A queue that was paused as a part of something larger gets a pause of its own, which outlasts that.
        first_reason = "" if first is None else first.reason
        record_change(broker, actor, "pause", queue, f"paused {subject(queue)}", reason or first_reason, named=name)
    return kept[0] if len(kept) == len(queues) else None


def resume(broker: Broker, name: str, queues: list[str], actor: Actor, reason: str) -> list[str]:
    """Resumes the queues, except for the parts that somebody has paused separately, which it returns. Raises
    BrokerError."""
    pauses = _find_pauses(broker, [queue for queue in queues if queue != name and broker.is_paused(queue)])
    kept = [queue for queue, entry in pauses.items() if entry.named != name and entry.named in queues]
    for queue in queues:
        if queue not in kept:
            broker.resume(queue)
            record_change(broker, actor, "resume", queue, f"resumed {subject(queue)}", reason)
    return kept


def await_key_pause(broker: Broker, queue: str) -> None:
    """Waits until the queue's workers, if it has any, follow a key's pause that has just been stored. Raises
    BrokerError."""
    wait_for_key_pause(broker, with_parts(broker, queue))


def describe_pause_of_all(broker: Broker) -> str:
    """Returns sentences about the pause of all queues, or an empty string if there is none. Raises BrokerError."""
    if not broker.is_paused(ALL_QUEUES):
        return ""
    entry = _find_pauses(broker, [ALL_QUEUES]).get(ALL_QUEUES)
    return "Everything is paused." if entry is None else f"Everything was paused {describe_pause(entry)}"


def _find_pauses(broker: Broker, queues: list[str]) -> dict[str, AuditEntry]:
    try:
        return latest_pauses(broker, queues)
    except BrokerError:  # The audit log never stands in the way of a repair.
        return {}


def subject(name: str) -> str:
    return "all queues" if name == ALL_QUEUES else name


def describe_pause(entry: AuditEntry) -> str:
    """Returns when, by whom and why, as words that follow "was paused"."""
    reason = f'The reason was "{entry.reason}".' if entry.reason else "No reason was given."
    return f"{describe_duration(time.time() - entry.at)} ago by {entry.who}. {reason}"


class PauseWatch:
    """Asks the workers of these queues whether they have stopped. Create it before the pause: a broker that does not
    know its workers counts them only while they take jobs."""

    def __init__(self, broker: Broker, queues: list[str]) -> None:
        self._broker = broker
        self._covers_all = ALL_QUEUES in queues
        self._queues = known_queues(broker) if self._covers_all else queues
        self._expected = {} if broker.knows_consumers else broker.consumer_counts(self._queues)
        self._answered: defaultdict[str, set[str]] = defaultdict(set)  # the workers of each queue, in any round
        self._notice_stream = TypedStream(broker, work_notices.STREAM, WorkNotice)
        self._notice_offset: int | None = None
        self._notices: dict[str, DecodedEntry[WorkNotice]] = {}  # the latest of each worker

    def wait(self, idle_timeout: float | None = None) -> Activity:
        """Waits up to ``CONFIRM_TIMEOUT`` until no worker starts a job. With ``idle_timeout``, it waits for so many
        seconds instead, and until no job runs. Returns what it has seen last."""
        if self._broker.other_processes:
            time.sleep(PAUSE_DELAY)  # The children of a flow run in other queues, and confirm nothing.
        deadline = time.monotonic() + (CONFIRM_TIMEOUT if idle_timeout is None else idle_timeout)
        while True:
            try:
                activity = self._look(awaits_idle=idle_timeout is not None)
            except BrokerError as error:
                activity = Activity([], [str(error)])
            awaits_jobs = idle_timeout is not None and bool(activity.busy)
            if not (activity.unknown or awaits_jobs) or time.monotonic() >= deadline:
                return activity
            time.sleep(POLL_INTERVAL)

    def _look(self, *, awaits_idle: bool) -> Activity:
        reports_by_queue = self._ask()
        queues = sorted({*self._queues, *reports_by_queue})
        unknown = []
        if not self._queues and not self._broker.lists_queues:
            unknown.append("RabbitMQ cannot list its queues, so name the application with --app to count its workers")
        unconfirmed = []
        for queue, figures in existing_figures(self._broker, queues).items():
            if not self._is_confirmed(queue, figures, reports_by_queue[queue]):
                unconfirmed.append(queue)
        if unconfirmed:
            others = f" and {pluralize(len(unconfirmed) - 1, 'other queue')}" if unconfirmed[1:] else ""
            unknown.append(
                f"a worker of {unconfirmed[0]}{others} has not confirmed the pause, and may still run jobs. "
                "It may be frozen or disconnected"
            )
        if awaits_idle and self._broker.other_processes:
            unknown += self._describe_missing_workers(reports_by_queue)
        busy = [report for queue in queues for report in reports_by_queue[queue] if report.in_hand]
        return Activity(busy, unknown)

    def _describe_missing_workers(self, reports_by_queue: Mapping[str, list[ConsumerReport]]) -> Iterator[str]:
        """Yields a sentence for each worker that has announced work in these queues, and has not answered."""
        answering = {report.consumer for reports in reports_by_queue.values() for report in reports}
        self._notice_offset = self._notice_stream.read_since(
            lambda entry: self._notices.update({entry.value.consumer: entry}),
            age=work_notices.MAX_SECONDS + CLOCK_TOLERANCE,
            after=self._notice_offset,
        )
        for worker, entry in self._notices.items():
            notice = entry.value
            seconds_left = entry.appended + notice.seconds - time.time()
            is_concerned = any(self._covers_all or queue in self._queues for queue in notice.queues)
            if is_concerned and seconds_left > 0 and worker not in answering and not _has_exited(notice):
                yield (
                    f"the {worker} does not answer, and has not stopped. If it has only lost its connection, its "
                    f"jobs may run for another {describe_duration(seconds_left)}"
                )

    def _ask(self) -> defaultdict[str, list[ConsumerReport]]:
        reports: dict[tuple[str, str], ConsumerReport] = {}

        def take(consumer: str, answer: Answer) -> bool:
            for report in expanded(answer) if isinstance(answer, list) else ():
                if self._covers_all or report.queue in self._queues:
                    reports[consumer, report.queue] = report
            return False

        question = ReportQuestion([] if self._covers_all else self._queues, accepts_merged=True)
        self._broker.ask(question, ANSWER_TIMEOUT if self._broker.knows_consumers else BROADCAST_TIMEOUT, take)
        reports_by_queue = defaultdict(list)
        for report in reports.values():
            reports_by_queue[report.queue].append(report)
            self._answered[report.queue].add(report.consumer)
        return reports_by_queue

    def _is_confirmed(self, queue: str, figures: Figures, reports: list[ConsumerReport]) -> bool:
        """Returns whether these workers start no more jobs of the queue, and the broker knows of no others."""
        if any(not report.paused or report.prefetched for report in reports):
            return False
        held_counts = [report.in_hand + report.lines.total for report in reports]
        if self._broker.knows_consumers:  # A worker that is stopping shows only in ``in_hand``.
            active_count = sum(not report.stopping for report in reports)
            return figures.consumers <= active_count and (figures.in_hand or 0) <= sum(held_counts)
        holder_count = sum(count > 0 for count in held_counts)
        return figures.consumers <= holder_count and len(self._answered[queue]) >= self._expected.get(queue, 0)


def _has_exited(notice: WorkNotice) -> bool:
    """Returns whether the worker is known to be dead, which only a process in the same container or host can see."""
    is_visible = bool(notice.pid_namespace) and notice.pid_namespace == process_tree.pid_namespace()
    if not is_visible:
        return False
    try:
        os.kill(notice.pid, 0)
    except OSError as error:
        return isinstance(error, ProcessLookupError)  # The worker may belong to another user.
    return False
