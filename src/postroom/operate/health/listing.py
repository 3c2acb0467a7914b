"""The state of all queues."""

from collections import defaultdict
from collections.abc import Collection
from typing import Final

from msgspec import Struct, structs

from postroom.base.formatting import first_line
from postroom.base.policy.checks import QueueObservation, longest_running
from postroom.base.policy.failures import FailureReport
from postroom.base.policy.report import ConsumerReport, RunningEventReport, count_postponed, time_to_clear
from postroom.base.wire.stream import is_stream
from postroom.brokers.base import Broker
from postroom.brokers.interface.inspection import Figures, MissingQueue
from postroom.core.outbox.database import OutboxBacklog
from postroom.errors import BrokerError, PostroomError
from postroom.extensions.flows.signals import has_flow
from postroom.operate.events.flows import count_flows
from postroom.operate.events.outbox import NOTHING_WAITING, OutboxState, waiting_by_queue
from postroom.operate.queue_names import known_queues, require_queue

REPORT_TIMEOUT = 2.0
"""Seconds in which the consumers must answer. They run no code of the application that could delay them."""


class ListedQueue(Struct):
    """One queue. ``figures``: None if the queue does not exist yet, or if the broker did not answer; then ``error``
    says why. Also None for a stream, which is listed if events for it wait in an outbox. ``outbox``: its events that
    wait there; None if unknown, or if there is no outbox. ``reports``: those of its consumers. ``waiting_flows``:
    what ``add_flow_counts`` has found. ``asked``: whether its consumers were asked for their reports."""

    queue: str
    figures: Figures | None
    error: str | None = None
    outbox: OutboxBacklog | None = None
    reports: list[ConsumerReport] = []
    waiting_flows: int = 0
    asked: bool = False
    former: list[FailureReport] = []  # the stored failures of earlier consumers, which the list of problems adds
    sleeping_flows: int | None = 0  # what ``add_flow_counts`` has found; None if the flows cannot be counted
    backlog_age: float = 0.0  # by the stored metrics, which the list of problems adds

    @property
    def failures(self) -> list[FailureReport]:
        """The failures of its present and former consumers."""
        return [*(report.failures for report in self.reports), *self.former]

    @property
    def observation(self) -> QueueObservation:
        """What ``policy.checks`` judges."""
        figures = self.figures_or_empty
        return QueueObservation(
            ready=figures.ready,
            consumers=figures.consumers,
            dead=figures.dead,
            paused=figures.paused,
            reports=[report for report in self.reports if not report.stopping],
            stopping=[report for report in self.reports if report.stopping],
            delayed=figures.delayed,
            oldest=figures.oldest,
            former=self.former,
            backlog_age=self.backlog_age,
        )

    @property
    def figures_or_empty(self) -> Figures:
        """``figures``, or those of a queue that does not exist yet."""
        return self.figures or EMPTY_FIGURES

    @property
    def time_to_clear(self) -> float | None:
        """Seconds until the queue is empty, if nothing new comes; None if unknown."""
        if self.figures is None:
            return None
        seconds = time_to_clear(self.figures.ready, self.reports)
        awaits_retries = seconds == 0 and any(report.keys and report.keys.blocked for report in self.reports)
        if awaits_retries or seconds is None:
            return None
        return seconds + self.held_for if seconds else 0.0

    @property
    def held_for(self) -> float:
        """Seconds for which a ``Retry`` still holds the whole queue. On RabbitMQ only its consumers know that."""
        return max([self.figures_or_empty.held_for, *(report.held_for for report in self.reports)])

    @property
    def paused_by_key(self) -> int:
        """How many events wait because their key is paused."""
        return _paused_by_key(self.reports)

    @property
    def running(self) -> RunningEventReport | None:
        """The event that has run for longest."""
        return longest_running(self.reports)

    @property
    def put_off(self) -> int:
        """Events that the queue's limits have postponed."""
        return count_postponed(self.reports)


class QueueListing(Struct):
    """The state of several queues. ``delayed``: their delayed events in total; None if unknown. ``report_error``: why
    the consumers cannot be asked; empty if they can."""

    queues: list[ListedQueue]
    delayed: int | None
    report_error: str = ""

    @property
    def delayed_together(self) -> int | None:
        """``delayed``, if the broker does not know how many each queue has."""
        unknown = any(state.figures is not None and state.figures.delayed is None for state in self.queues)
        return self.delayed if unknown else None


def list_queues(
    broker: Broker,
    queues: list[str],
    outboxes: list[OutboxState],
    age: float = 0.0,
    everyone: bool = False,
    flows: bool = False,
    unlisted: Collection[str] = (),
) -> QueueListing:
    """Returns the state of ``queues``, or of all known queues. If the broker cannot be reached, only what waits in
    the outboxes. ``age``: how many seconds old the figures may be. ``everyone``: whether to wait for stopping
    consumers too, as in ``Broker.reports``. ``flows``: whether to count the flows that wait. ``unlisted``: further
    queues that count as known.

    Raises BrokerError if nothing waits in the outboxes either, UnknownQueue, and PostroomError if no queue is
    known."""
    waits = waiting_by_queue(outboxes)
    try:
        listed = _of_broker(broker, queues, waits, age, everyone, unlisted)
    except BrokerError as error:
        if not waits:
            raise
        listed = QueueListing([ListedQueue(name, None, str(error)) for name in queues or sorted(waits)], None)
    if outboxes:
        # If a database is away, it is unknown what waits there. If it has no table, nothing waits.
        none = None if any(outbox.error and not outbox.make for outbox in outboxes) else NOTHING_WAITING
        for state in listed.queues:
            state.outbox = waits.get(state.queue, none)
    return add_flow_counts(broker, listed) if flows else listed


def _of_broker(
    broker: Broker,
    queues: list[str],
    waits: dict[str, OutboxBacklog],
    age: float,
    everyone: bool,
    unlisted: Collection[str],
) -> QueueListing:
    for queue in queues:
        if queue not in waits:
            require_queue(broker, queue)
    names = queues or sorted({*known_queues(broker), *waits, *unlisted})
    # Asked first: if the broker is away, this waits for one deadline instead of one per queue.
    delayed = broker.delayed(age)
    if not names and not broker.lists_queues:
        raise PostroomError(
            "RabbitMQ cannot list its queues over AMQP: name the application with --app MODULE, "
            "the queues, or its management API in the setting management"
        )
    listed = list_queues_in_broker(broker, [name for name in names if not is_stream(name)], age, everyone=everyone)
    states = {state.queue: state for state in listed.queues}
    return QueueListing([states.get(name) or ListedQueue(name, None) for name in names], delayed, listed.report_error)


def add_flow_counts(broker: Broker, listed: QueueListing) -> QueueListing:
    """Sets ``waiting_flows`` of each queue in ``listed``, and returns ``listed``. Flows that wait for their steps or
    a notification have no event, so they are in no other number. If they cannot be counted, that is only logged."""
    if broker.results is None and not any(has_flow(state.queue) for state in listed.queues):
        return listed  # the application's database may have no table for them
    try:
        found = count_flows(broker, [state.queue for state in listed.queues], ["waiting", "sleeping"])
    except PostroomError as error:
        import logging  # --help does without

        log = logging.getLogger("postroom.management")
        log.warning("the flows that wait are not counted: %s", first_line(str(error)))
        for state in listed.queues:
            state.sleeping_flows = None
        return listed
    for state in listed.queues:
        state.waiting_flows = found.get(state.queue, {}).get("waiting", 0)
        state.sleeping_flows = found.get(state.queue, {}).get("sleeping", 0)
    return listed


def list_queues_in_broker(
    broker: Broker, queues: list[str], age: float = 0.0, starting: Collection[str] = (), everyone: bool = False
) -> QueueListing:
    """Returns the state of these queues, without outboxes and without the number of delayed events. For the queues in
    ``starting`` it also asks consumers that have not subscribed yet, because they may be unable to start. If such a
    queue has no consumer at all, that takes ``REPORT_TIMEOUT``."""
    answers = broker.all_figures(queues, age)
    expected = {}
    for queue, answer in answers.items():
        figures = EMPTY_FIGURES if isinstance(answer, MissingQueue) else answer
        if not isinstance(figures, Figures):
            continue
        # A consumer that is stopping has events in hand, but is not counted.
        if everyone or figures.consumers or figures.in_hand or (queue in starting and not figures.paused):
            expected[queue] = figures.consumers
    by_queue: defaultdict[str, list[ConsumerReport]] = defaultdict(list)
    report_error = ""
    try:
        for report in broker.reports(expected, REPORT_TIMEOUT, everyone):
            by_queue[report.queue].append(report)
    except BrokerError as error:
        report_error = str(error)
    states = [_listed(queue, answer, by_queue[queue]) for queue, answer in answers.items()]
    return QueueListing(
        [structs.replace(state, asked=state.queue in expected) for state in states], None, report_error
    )


EMPTY_FIGURES: Final = Figures(0, None, None, 0, 0, None, paused=False)
"""The numbers of a queue that does not exist yet."""


def _oldest_due(oldest: float | None, reports: list[ConsumerReport]) -> float | None:
    """Corrects the age of the oldest ready event for those that wait in lines and are not due. No event that is due
    has waited since before a consumer last found the queue empty."""
    if oldest is None:
        return None
    return min([oldest, *(report.emptied for report in reports if report.emptied is not None)])


def _listed(queue: str, answer: Figures | BrokerError, reports: list[ConsumerReport]) -> ListedQueue:
    """Combines the broker's figures for a queue with its consumers' ``reports``, which fill the gaps."""
    if isinstance(answer, BrokerError) and not isinstance(answer, MissingQueue):
        return ListedQueue(queue, None, str(answer))
    figures = answer if isinstance(answer, Figures) else EMPTY_FIGURES if reports else None
    if figures is not None:
        if reports and figures.rate is None:
            figures = structs.replace(figures, rate=sum(report.rate for report in reports))
        if figures.in_hand is None and len(reports) >= figures.consumers:
            figures = structs.replace(figures, in_hand=sum(report.in_hand for report in reports))
        lines = [report.keys for report in reports if report.keys]
        if any(keys.debounced or keys.behind_retries for keys in lines):  # The broker counts these as ready.
            debounced = min(figures.ready, max(keys.debounced for keys in lines))
            ready, delayed = figures.ready - debounced, (figures.delayed or 0) + debounced
            oldest = _oldest_due(figures.oldest, reports) if ready else None
            figures = structs.replace(figures, ready=ready, delayed=delayed, oldest=oldest)
        if figures.delayed is not None and figures.delayed < count_postponed(reports):
            reports = [
                _with_fewer_postponed(report, figures.delayed / count_postponed(reports)) for report in reports
            ]
        figures = _without_age_of_paused(figures, reports)
    return ListedQueue(queue, figures, reports=reports)


def _paused_by_key(reports: list[ConsumerReport]) -> int:
    return max((report.keys.paused for report in reports if report.keys), default=0)


def _without_age_of_paused(figures: Figures, reports: list[ConsumerReport]) -> Figures:
    """Corrects the age of the oldest event for those of paused keys. No other event has waited since before a
    consumer last found nothing to start."""
    paused = _paused_by_key(reports)
    if not paused or figures.oldest is None:
        return figures
    if figures.ready <= paused:
        return structs.replace(figures, oldest=None)
    emptied = [report.emptied for report in reports if report.emptied is not None]
    return structs.replace(figures, oldest=min([figures.oldest, *emptied]))


def _with_fewer_postponed(report: ConsumerReport, share: float) -> ConsumerReport:
    """Returns the report with its number of postponed events multiplied by ``share``. A consumer counts them until
    they are due, even if somebody has cancelled, purged or retried them meanwhile."""
    if (limited := report.limited) is None:
        return report
    left = round(limited.put_off * share)
    most = None if limited.most is None else min(limited.most, left + report.in_hand)
    return structs.replace(report, limited=structs.replace(limited, put_off=left, most=most))


def running_count(state: ListedQueue) -> int | None:
    """Returns how many events have started. Only consumers know that, so it is unknown if one has not answered."""
    figures = state.figures_or_empty
    if len(state.reports) < max(figures.consumers, bool(figures.in_hand)):
        return 0 if figures.in_hand == 0 else None
    return sum(report.started for report in state.reports)
