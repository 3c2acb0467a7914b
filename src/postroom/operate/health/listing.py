"""Lists queues, and combines the broker's figures with the consumers' reports and the outboxes."""

import math
from collections import defaultdict
from collections.abc import Collection
from typing import Final

from msgspec import Struct, structs

from postroom.base.formatting import first_line
from postroom.base.policy.checks import QueueObservation, longest_running
from postroom.base.policy.failures import FailureReport
from postroom.base.policy.report import (
    ConsumerReport,
    RunningEventReport,
    count_blocked,
    count_postponed,
    time_to_clear,
)
from postroom.base.wire.stream import is_stream
from postroom.brokers.base import Broker
from postroom.brokers.interface.inspection import Figures, MissingQueue
from postroom.core.outbox.database import OutboxBacklog
from postroom.errors import BrokerError, PostroomError
from postroom.extensions.flows.signals import has_flow
from postroom.operate.events.flows import count_flows
from postroom.operate.events.outbox import NOTHING_WAITING, OutboxState, waiting_by_queue
from postroom.operate.queue_names import known_queues, require_queue, with_helper_queues

REPORT_TIMEOUT = 2.0
"""Seconds in which the consumers must answer. They run no code of the application that could delay them."""
PAUSED_REPORT_TIMEOUT = 0.5
"""Seconds for the answers of consumers whose number the broker does not know, because their queue is paused."""


EMPTY_FIGURES: Final = Figures(ready=0, in_hand=None, delayed=None, dead=0, consumers=0, oldest=None, paused=False)
"""The figures of a queue that does not exist yet."""


class ListedQueue(Struct):
    """What the broker, the consumers and the outboxes report about one queue.

    Attributes:
        figures: The broker's figures. They are None if the queue does not exist yet, if the broker did not answer,
            and for a stream, which is listed if events for it wait in an outbox.
        error: Why the broker did not answer.
        outbox: The queue's events that wait in outboxes, or None if that is unknown or there is no outbox.
        reports: The reports of the queue's consumers.
        waiting_flows: The number of flows that wait for a step or a notification. ``add_flow_counts`` sets it.
        asked: Whether the consumers were asked for their reports.
        stored_failures: The failures that earlier consumers have stored. ``ProblemFinder`` sets them.
        sleeping_flows: The number of flows that sleep, or None if ``add_flow_counts`` could not count them.
        backlog_age: The seconds for which the stored metrics show a backlog. ``ProblemFinder`` sets it.
        gone: The ids of failed events that are no longer in the broker. ``ProblemFinder`` sets them.
        resumed: The seconds since its last pause has ended. ``ProblemFinder`` sets them if the queue is behind.
    """

    queue: str
    figures: Figures | None
    error: str | None = None
    outbox: OutboxBacklog | None = None
    reports: list[ConsumerReport] = []
    waiting_flows: int = 0
    asked: bool = False
    stored_failures: list[FailureReport] = []
    sleeping_flows: int | None = 0
    backlog_age: float = 0.0
    gone: frozenset[str] = frozenset()
    resumed: float = math.inf

    @property
    def failures(self) -> list[FailureReport]:
        """The failures of its present and former consumers."""
        return [*(report.failures for report in self.reports), *self.stored_failures]

    @property
    def observation(self) -> QueueObservation:
        """The queue's state in the form that ``policy.checks`` judges."""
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
            former=self.stored_failures,
            backlog_age=self.backlog_age,
            gone=self.gone,
            resumed=self.resumed,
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
        awaits_retries = seconds == 0 and count_blocked(self.reports) > 0
        if awaits_retries or seconds is None:
            return None
        if not seconds:
            return 0.0
        return seconds + self.held_for

    @property
    def held_for(self) -> float:
        """Seconds for which a ``Retry`` still holds the whole queue. On RabbitMQ only its consumers know that."""
        return max([self.figures_or_empty.held_for, *(report.held_for for report in self.reports)])

    @property
    def paused_by_key(self) -> int:
        """How many events wait because their key is paused."""
        return max((report.keys.paused for report in self.reports if report.keys), default=0)

    @property
    def retrying_in_consumers(self) -> int:
        """How many events await their retry in a consumer. The broker does not count them as delayed."""
        return sum(report.lines.retrying for report in self.reports)

    @property
    def running(self) -> RunningEventReport | None:
        """The event that has run for longest."""
        return longest_running(self.reports)

    @property
    def put_off(self) -> int:
        """Events that the queue's limits have postponed."""
        return count_postponed(self.reports)


class QueueListing(Struct):
    """The state of several queues.

    Attributes:
        delayed: The total number of delayed events, or None if it is unknown.
        report_error: Why the consumers cannot be asked for their reports. It is empty if they can.
    """

    queues: list[ListedQueue]
    delayed: int | None
    report_error: str = ""

    @property
    def delayed_together(self) -> int | None:
        """The total of delayed events if the broker cannot count them by queue, and otherwise None."""
        has_unknown_count = any(state.figures is not None and state.figures.delayed is None for state in self.queues)
        return self.delayed if has_unknown_count else None


def list_queues(
    broker: Broker,
    queues: list[str],
    outboxes: list[OutboxState],
    age: float = 0.0,
    everyone: bool = False,
    flows: bool = False,
    unlisted: Collection[str] = (),
    *,
    helpers: bool = False,
) -> QueueListing:
    """Returns the state of ``queues``, or of all known queues if that list is empty.

    If the broker cannot be reached, the listing has only the events that wait in the outboxes.

    Args:
        age: How many seconds old the figures may be.
        everyone: Whether to wait for stopping consumers too, as in ``Broker.reports``.
        flows: Whether to count the flows that wait or sleep.
        unlisted: Further queues that count as known.
        helpers: Whether to add the queues of steps and signals to each flow among ``queues``.

    Raises:
        BrokerError: The broker cannot be reached, and nothing waits in the outboxes.
        UnknownQueue: One of ``queues`` is not known.
        PostroomError: No queue is known, and the broker cannot list its queues.
    """
    outbox_backlogs = waiting_by_queue(outboxes)
    try:
        if helpers and queues:
            queues = with_helper_queues(broker, queues)
        listing = _list_from_broker(broker, queues, outbox_backlogs, age, everyone=everyone, unlisted=unlisted)
    except BrokerError as error:
        if not outbox_backlogs:
            raise
        names = queues or sorted(outbox_backlogs)
        listing = QueueListing([ListedQueue(name, figures=None, error=str(error)) for name in names], delayed=None)
    if outboxes:
        # It is unknown what waits in an unreachable database. In one without the outbox's table, nothing waits.
        is_incomplete = any(outbox.error and not outbox.make for outbox in outboxes)
        default_backlog = None if is_incomplete else NOTHING_WAITING
        for state in listing.queues:
            state.outbox = outbox_backlogs.get(state.queue, default_backlog)
    if flows:
        add_flow_counts(broker, listing)
    return listing


def _list_from_broker(
    broker: Broker,
    queues: list[str],
    outbox_backlogs: dict[str, OutboxBacklog],
    age: float,
    everyone: bool,
    unlisted: Collection[str],
) -> QueueListing:
    for queue in queues:
        if queue not in outbox_backlogs:
            require_queue(broker, queue)
    names = queues or sorted({*known_queues(broker), *outbox_backlogs, *unlisted})
    # Asked first: if the broker is down, this waits for one deadline instead of one per queue.
    delayed = broker.delayed(age)
    if not names and not broker.lists_queues:
        raise PostroomError(
            "RabbitMQ cannot list its queues over AMQP: name the application with --app MODULE, "
            "the queues, or its management API in the setting management"
        )
    listing = list_queues_in_broker(broker, [name for name in names if not is_stream(name)], age, everyone=everyone)
    states = {state.queue: state for state in listing.queues}
    return QueueListing(
        [states.get(name) or ListedQueue(name, None) for name in names],
        delayed=delayed + sum(state.retrying_in_consumers for state in listing.queues),
        report_error=listing.report_error,
    )


def add_flow_counts(broker: Broker, listing: QueueListing) -> QueueListing:
    """Sets the numbers of waiting and sleeping flows of each queue in the listing, and returns the listing.

    Flows that wait for their steps or a notification have no event, so no other figure includes them. If they cannot
    be counted, the error is only logged.
    """
    if broker.results is None and not any(has_flow(state.queue) for state in listing.queues):
        return listing  # the application's database may have no table for them
    try:
        flow_counts = count_flows(broker, [state.queue for state in listing.queues], ["waiting", "sleeping"])
    except PostroomError as error:
        import logging  # Imported late, so that --help starts faster.

        log = logging.getLogger("postroom.management")
        log.warning(
            "the flows that wait are not counted in these figures, which affects no flow: %s", first_line(str(error))
        )
        for state in listing.queues:
            state.sleeping_flows = None
        return listing
    for state in listing.queues:
        state.waiting_flows = flow_counts.get(state.queue, {}).get("waiting", 0)
        state.sleeping_flows = flow_counts.get(state.queue, {}).get("sleeping", 0)
    return listing


def list_queues_in_broker(
    broker: Broker, queues: list[str], age: float = 0.0, starting: Collection[str] = (), everyone: bool = False
) -> QueueListing:
    """Returns the state of these queues, without outboxes and without the number of delayed events. For the queues in
    ``starting`` it also asks consumers that have not subscribed yet, because they may be unable to start. If such a
    queue has no consumer at all, that takes ``REPORT_TIMEOUT``."""
    answers = broker.all_figures(queues, age)
    expected_consumers = {}
    uncounted = {}
    for queue, answer in answers.items():
        figures = EMPTY_FIGURES if isinstance(answer, MissingQueue) else answer
        if not isinstance(figures, Figures):
            continue
        if figures.paused and not broker.knows_consumers and not everyone:
            uncounted[queue] = 0
        # A consumer that is stopping has events in hand, but is not counted.
        elif everyone or figures.consumers or figures.in_hand or (queue in starting and not figures.paused):
            expected_consumers[queue] = figures.consumers
    reports_by_queue: defaultdict[str, list[ConsumerReport]] = defaultdict(list)
    report_error = ""
    try:
        reports = broker.reports(expected_consumers, REPORT_TIMEOUT, everyone=everyone)
        for report in reports + broker.reports(uncounted, PAUSED_REPORT_TIMEOUT, everyone=True):
            reports_by_queue[report.queue].append(report if broker.keeps_lines else report.with_limited_in_lines())
    except BrokerError as error:
        report_error = str(error)
    states = []
    for queue, answer in answers.items():
        state = _combine_with_reports(queue, answer, reports_by_queue[queue])
        state.asked = queue in expected_consumers or queue in uncounted
        states.append(state)
    return QueueListing(states, delayed=None, report_error=report_error)


def _combine_with_reports(queue: str, answer: Figures | BrokerError, reports: list[ConsumerReport]) -> ListedQueue:
    """Combines the broker's figures for a queue with its consumers' ``reports``, which fill the gaps."""
    if isinstance(answer, Figures):
        figures = answer
    elif not isinstance(answer, MissingQueue):
        return ListedQueue(queue, figures=None, error=str(answer))
    elif reports:
        figures = EMPTY_FIGURES
    else:
        return ListedQueue(queue, figures=None)

    if figures.paused:  # RabbitMQ counts a consumer only while it takes events.
        active_count = sum(not report.stopping for report in reports)
        figures = structs.replace(figures, consumers=max(figures.consumers, active_count))
    if reports and figures.rate is None:
        figures = structs.replace(figures, rate=sum(report.rate for report in reports))
    figures = _correct_for_held_lines(figures, reports)
    if figures.in_hand is None and len(reports) >= figures.consumers:
        figures = structs.replace(figures, in_hand=sum(report.in_hand for report in reports))
    figures = _correct_for_events_not_due(figures, reports)
    if figures.delayed is not None and figures.delayed < count_postponed(reports):
        share = figures.delayed / count_postponed(reports)
        reports = [_scale_postponed(report, share) for report in reports]
    state = ListedQueue(queue, figures, reports=reports)
    if state.paused_by_key and figures.oldest is not None:  # The age must ignore the events of paused keys.
        oldest = _cap_age(figures.oldest, reports) if figures.ready > state.paused_by_key else None
        state.figures = structs.replace(figures, oldest=oldest)
    return state


def _correct_for_held_lines(figures: Figures, reports: list[ConsumerReport]) -> Figures:
    """Corrects the figures for events that wait for their key in a consumer, which the broker counts as in hand."""
    in_hand = figures.in_hand
    if in_hand is not None:
        in_hand = max(0, in_hand - sum(report.lines.total for report in reports))
    ready = figures.ready + sum(report.lines.followers for report in reports)
    return structs.replace(figures, ready=ready, in_hand=in_hand)


def _correct_for_events_not_due(figures: Figures, reports: list[ConsumerReport]) -> Figures:
    """Corrects the figures for events that are debounced or wait behind a retry, which the broker counts as ready."""
    key_reports = [report.keys for report in reports if report.keys]
    if not any(keys.debounced or keys.behind_retries for keys in key_reports):
        return figures
    debounced = min(figures.ready, max(keys.debounced for keys in key_reports))
    ready = figures.ready - debounced
    oldest = None
    if ready and figures.oldest is not None:
        oldest = _cap_age(figures.oldest, reports)
    return structs.replace(figures, ready=ready, delayed=(figures.delayed or 0) + debounced, oldest=oldest)


def _cap_age(age: float, reports: list[ConsumerReport]) -> float:
    """Limits an age to the time since a consumer last found nothing to start. An event that is able to start cannot
    have waited for longer."""
    seconds_since_empty = [report.emptied for report in reports if report.emptied is not None]
    return min([age, *seconds_since_empty])


def _scale_postponed(report: ConsumerReport, share: float) -> ConsumerReport:
    """Returns the report with its number of postponed events multiplied by ``share``. A consumer counts them until
    they are due, even if somebody has cancelled, purged or retried them meanwhile."""
    limit_report = report.limited
    if limit_report is None:
        return report
    postponed = round(limit_report.put_off * share)
    largest_key_backlog = limit_report.most
    if largest_key_backlog is not None:
        largest_key_backlog = min(largest_key_backlog, postponed + report.in_hand)
    limit_report = structs.replace(limit_report, put_off=postponed, most=largest_key_backlog)
    return structs.replace(report, limited=limit_report)


def running_count(state: ListedQueue) -> int | None:
    """Returns how many events have started. Only consumers know that, so it is unknown if one has not answered."""
    figures = state.figures_or_empty
    expected_reports = figures.consumers
    if figures.in_hand or figures.paused:
        expected_reports = max(expected_reports, 1)  # The broker may not count a consumer that stops or pauses.
    if len(state.reports) < expected_reports:
        return 0 if figures.in_hand == 0 else None
    return sum(report.started for report in state.reports)
