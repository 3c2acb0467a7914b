"""Collects the problems from all detectors into one list."""

import time
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from typing import Final

from msgspec import structs

from postroom.base.databases import old_data
from postroom.base.formatting import first_line
from postroom.base.policy.checks import CheckState, CheckThresholds, Level, judge_backlog
from postroom.base.problem import BACKLOGS, Problem, broker_problem, cannot_check, headline, with_cause
from postroom.base.wire.reserved_names import ALL_QUEUES
from postroom.base.wire.stream import is_stream
from postroom.brokers.base import Broker
from postroom.brokers.interface.inspection import Figures
from postroom.core.queues import registry
from postroom.core.relay.sources import sources
from postroom.core.runtime.runtime import current, settings
from postroom.errors import PostroomError
from postroom.operate.events.audit import AuditEntry, latest_pauses
from postroom.operate.health import queue_state, service_checks
from postroom.operate.health.delayed import DelayedCounter
from postroom.operate.health.listing import ListedQueue, QueueListing, list_queues_in_broker
from postroom.operate.held_back import refuses_workers

from . import failures, flows, queues, schedules
from .alerts import find_undelivered_alerts
from .causes import combine_by_cause, worst_first
from .consequences import without_consequences
from .controls import find_control_problems
from .dead_letters import DeadLetterSummaries
from .gone_events import GoneEventFinder
from .infrastructure import find_infrastructure_problems
from .old_code import find_missed_deploy, find_old_code
from .overlooked_events import OverlookedEventFinder
from .pauses import EndedPause, find_last_pause, read_pause_entries, with_postponed_steps
from .recent_metrics import RecentMetrics

MAX_AGE: Final = 15.0
"""Seconds for which what is known about schedules and flows is used again."""
MAX_REMOTE_AGE: Final = 25.0
"""Seconds for which the metrics and the state of the infrastructure are cached on RabbitMQ, where each read needs a
connection and many requests."""

EFFECTS_OF_REFUSED_WRITES: Final = frozenset(
    {CheckState.NO_CONSUMERS, CheckState.NO_ANSWER, CheckState.STUCK, CheckState.SCHEDULE_LATE}
)
"""The states that follow if the broker refuses writes. They are then left out, as they would hide the cause."""
EFFECTS_OF_COPY: Final = frozenset(
    {CheckState.NO_RELAY, CheckState.OUTBOX_LATE, CheckState.SCHEDULE_LATE, CheckState.FLOWS_WAITING}
)
"""The states that follow while a copy of a database holds back its work. They are left out too."""
EFFECTS_OF_PAUSE: Final = frozenset({*BACKLOGS, CheckState.STUCK, CheckState.STARTING, CheckState.LONG_RUNNING})
"""The states that a pause may leave behind."""


class ProblemFinder:
    """Finds the problems of an application. Keep one for as long as the process runs, because it caches what is
    expensive to read. Only one thread may use it at a time.

    If the application is imported, a queue without one of its handlers is a problem only if it is abandoned or
    ``named_queues``. If not, all queues are checked alike. ``not_checked`` says what is missing."""

    def __init__(
        self,
        broker: Broker,
        get_thresholds: queue_state.ThresholdLookup | None = None,
        named_queues: Collection[str] = (),
    ) -> None:
        self._named_queues = named_queues
        self._broker = broker
        self._get_thresholds = get_thresholds
        self._recent_metrics = RecentMetrics(broker)
        self._dead_letters = DeadLetterSummaries(broker)
        self._overlooked_events = OverlookedEventFinder(broker)
        self._gone_events = GoneEventFinder(broker)
        self._delayed_counter = DelayedCounter(broker)
        self._schedules_cache = _CachedValue[schedules.ScheduleSnapshot](MAX_AGE)
        self._flows_cache = _CachedValue[list[Problem]](MAX_AGE)
        max_age = 0.0 if broker.polls_cheaply else MAX_REMOTE_AGE
        self._metrics_cache = _CachedValue[None](max_age)
        self._missing_queues_cache = _CachedValue[dict[str, int]](max_age)
        self._infrastructure_cache = _CachedValue[list[Problem]](max_age)
        self._alerts_cache = _CachedValue[list[Problem]](max_age)

    def find(self, listing: QueueListing | None = None) -> list[Problem]:
        """Returns all problems, one for each cause and the worst first. A source that cannot be read is a problem
        too, so this raises no PostroomError. Pass ``listing`` if you have just read the state of all queues."""
        return combine_by_cause(self.find_by_queue(listing))

    def find_by_queue(self, listing: QueueListing | None = None) -> list[Problem]:
        """Returns all problems, the worst first. Unlike ``find``, it does not combine those that share a cause."""
        problems: list[Problem] = []
        try:
            if listing is None:
                listing = queue_state.list_checked_queues(self._broker, [])
            problems += self.find_in_queues(listing)
            problems += self.find_missing_queues(listing)
            problems += self._find_in_former_queues(listing)
        except PostroomError as error:
            problems.append(broker_problem(str(error)))
        with _report_read_error("outbox", problems):
            if sources():
                statuses = service_checks.check_outbox([], service_checks.OUTBOX_BOUNDS).statuses
                problems += [status for status in statuses if status.level is not Level.OK]
        with _report_read_error("surroundings", problems):
            reports = []
            if listing is not None:
                for state in listing.queues:
                    reports += state.reports
            problems += self._infrastructure_cache.get(lambda: find_infrastructure_problems(self._broker, reports))
        if listing is not None:
            with _report_read_error("delivery of alerts", problems):
                problems += self._alerts_cache.get(lambda: find_undelivered_alerts(self._broker))
        effects = self._find_effects(problems)
        return worst_first([problem for problem in problems if problem.state not in effects])

    def error_examples(self, listing: QueueListing) -> dict[str, dict[str, str]]:
        """Returns a real error for the ``errors`` of the problems that were last found, by queue and signature. These
        may quote payloads, so they are no part of a problem, which alerts send and store."""
        examples_by_queue = {}
        for state in listing.queues:
            example_sets = [report.recent.examples for report in state.failures]
            example_sets.append(self._dead_letters.examples(state.queue))
            examples = {}
            for example_set in example_sets:
                for signature, error in example_set.items():
                    examples[headline(signature)] = headline(error)
            examples_by_queue[state.queue] = examples
        return examples_by_queue

    def find_missing_queues(self, listing: QueueListing) -> list[Problem]:
        """Returns a problem for each queue that did not exist when its delayed events became due."""
        reported_queues = {state.queue for state in listing.queues if state.figures is None}
        overdue_counts = self._missing_queues_cache.get(self._broker.without_queue)
        return [
            queue_state.overdue_problem(queue, count)
            for queue, count in overdue_counts.items()
            if queue not in reported_queues
        ]

    def find_in_queues(self, listing: QueueListing) -> list[Problem]:
        """Returns one problem for each cause in the queues and their consumers, unsorted. Raises BrokerError."""
        return without_consequences(self.find_symptoms(listing))

    def find_symptoms(self, listing: QueueListing) -> list[Problem]:
        """Returns everything that is wrong with the queues and their consumers, also if it follows from something
        else. Raises BrokerError."""
        states = self._select_queues(listing)
        problems: list[Problem] = []
        if listing.report_error:
            problems.append(
                Problem(
                    level=Level.CRITICAL,
                    state=CheckState.NO_ANSWER,
                    subject=queue_state.ALL_CONSUMERS,
                    what=with_cause("The workers cannot be asked for their status.", listing.report_error),
                    remedy="postroom doctor",
                )
            )
        with _report_read_error("metrics", problems):
            self._add_recorded_metrics(states)
        with _report_read_error("failed jobs", problems):
            for queue, gone in self._gone_events.find(states.values()).items():
                states[queue] = structs.replace(states[queue], gone=gone)
        with _report_read_error("schedules", problems):
            snapshot = self._schedules_cache.get(lambda: schedules.read_schedules(self._broker))
            problems += schedules.find_schedule_problems(snapshot, states)
        with _report_read_error("flows", problems):
            problems += self._flows_cache.get(lambda: flows.find_overdue_flows(self._broker, states))
        with _report_read_error("limits", problems):
            problems += find_control_problems(self._broker, states)
        get_thresholds = self._get_thresholds or queue_state.declared_thresholds()
        pauses: dict[str, AuditEntry] = {}
        ended_pauses: dict[str, EndedPause] = {}
        with _report_read_error("audit log", problems):
            if paused_queues := [name for name, state in states.items() if state.figures_or_empty.paused]:
                pauses = latest_pauses(self._broker, [ALL_QUEUES, *paused_queues])
            ended_pauses = self._find_ended_pauses(states.values(), get_thresholds)
        broken_schedules = {problem.subject for problem in problems if problem.state is CheckState.SCHEDULE_BROKEN}
        for queue, state in states.items():
            problems += self._find_in_queue(
                state,
                get_thresholds(queue),
                pause=pauses.get(queue) or pauses.get(ALL_QUEUES),
                ended_pause=ended_pauses.get(queue),
                can_ask_consumers=not listing.report_error,
                has_broken_schedule=queue in broken_schedules,
            )
        problems = with_postponed_steps(problems, self._delayed_counter, listing.queues)
        problems += self._overlooked_events.find(states.values(), get_thresholds)
        for state in listing.queues:
            if state.queue not in states:
                problems += queues.find_abandoned_queue(state)
        self._dead_letters.keep_only(
            {problem.queue for problem in problems if problem.state is CheckState.DEAD_LETTERS}
        )
        problems = [self._with_culprits(problem, states.get(problem.subject)) for problem in problems]
        step_problems: list[Problem] = []
        for queue in states:
            step_problems += failures.find_caught_step_failures(queue, self._recent_metrics, problems)
        problems += step_problems
        problems += find_old_code(list(states.values()))
        problems += find_missed_deploy(states.values())
        return [*problems, *queues.find_memory_growth(list(states.values()))]

    def not_checked(self, *, all_queues: bool = True) -> str:
        """Returns what the list cannot cover in this process, or an empty string. ``all_queues`` is False if only
        certain queues were asked for."""
        gaps = []
        if settings().app is None and not registry.assignments() and current().database is None:
            gaps.append(
                "schedules and the application's database were not checked, because no application is named "
                "with --app"
            )
        if not self._broker.lists_queues and not self._broker.queues():
            subject = "policies and queues that the application does not declare" if all_queues else "policies"
            gap = f"{subject} were not checked, because RabbitMQ lists them only through its management API"
            if settings().management:
                gap += ", which does not answer or lists no queue"
            else:
                gap += " (the setting management)"
            gaps.append(gap)
        return "; ".join([*gaps, *self._broker.unchecked_hazards()])

    def _find_effects(self, problems: list[Problem]) -> set[CheckState]:
        """Returns the states that only follow from a database that refuses writes, or that is a copy."""
        effects: set[CheckState] = set()
        for problem in problems:
            if problem.state is CheckState.NO_WRITES:
                effects |= EFFECTS_OF_REFUSED_WRITES
            # What release 0.11 has set aside stops no other work.
            elif problem.state is CheckState.HELD_BACK and problem.what != old_data.DESCRIPTION:
                effects |= EFFECTS_OF_COPY
                if refuses_workers(self._broker):
                    effects |= EFFECTS_OF_REFUSED_WRITES
        return effects

    def _find_in_former_queues(self, listing: QueueListing) -> list[Problem]:
        """Returns the problems of abandoned queues that only the metrics name: a deploy has removed their jobs, and
        the broker cannot list its queues. Raises BrokerError."""
        if self._broker.lists_queues:
            return []
        listed_names = {state.queue for state in listing.queues}
        names = self._recent_metrics.queues() - listed_names - registry.assignments().keys()
        if not names:
            return []
        problems: list[Problem] = []
        for queue, figures in self._broker.all_figures(sorted(names), queue_state.SAMPLE_AGE).items():
            if isinstance(figures, Figures):
                problems += queues.find_abandoned_queue(ListedQueue(queue, figures))
        return problems

    def _select_queues(self, listing: QueueListing) -> dict[str, ListedQueue]:
        """Returns the states of the queues to check, by name: those with a handler, or all if the application has
        none. For a queue without a consumer, it also gets the reports of consumers that cannot start, which say
        why."""
        assignments = registry.assignments()
        states = {}
        for state in listing.queues:
            is_checked = not assignments or state.queue in assignments or state.queue in self._named_queues
            if is_checked and not is_stream(state.queue):
                states[state.queue] = state
        unasked_queues = []
        for queue, state in states.items():
            if queue in assignments and not (state.asked or state.error or state.figures_or_empty.paused):
                unasked_queues.append(queue)
        if unasked_queues and not listing.report_error:
            fresh_states = list_queues_in_broker(self._broker, unasked_queues, starting=unasked_queues).queues
            states |= {state.queue: state for state in fresh_states if state.reports}
        return states

    def _add_recorded_metrics(self, states: dict[str, ListedQueue]) -> None:
        """Replaces each state with one that has its backlog's age and the stored failures. Raises BrokerError."""
        self._metrics_cache.get(self._recent_metrics.update)
        for queue, state in states.items():
            backlog_age = self._recent_metrics.backlog_age(queue, time.time())
            state_with_age = structs.replace(state, backlog_age=backlog_age)
            states[queue] = failures.with_stored_failures(state_with_age, self._broker, self._recent_metrics)

    def _find_ended_pauses(
        self, states: Iterable[ListedQueue], get_thresholds: queue_state.ThresholdLookup
    ) -> dict[str, EndedPause]:
        """Returns the last pause of each queue that is behind. Raises BrokerError."""
        late_queues = []
        for state in states:
            judgement = judge_backlog(state.observation, get_thresholds(state.queue))
            if judgement.level and judgement.state in EFFECTS_OF_PAUSE:
                late_queues.append(state.queue)
        entries = read_pause_entries(self._broker) if late_queues else []
        return {queue: pause for queue in late_queues if (pause := find_last_pause(entries, queue))}

    def _with_culprits(self, problem: Problem, state: ListedQueue | None) -> Problem:
        if state is None or problem.state not in failures.FAILURE_STATES:
            return problem
        return failures.with_culprits(problem, state, self._recent_metrics.release_minutes(state.queue))

    def _find_in_queue(
        self,
        state: ListedQueue,
        thresholds: CheckThresholds,
        *,
        pause: AuditEntry | None,
        ended_pause: EndedPause | None,
        can_ask_consumers: bool,
        has_broken_schedule: bool,
    ) -> list[Problem]:
        """Returns a queue's problems with their causes. ``pause`` is the audit entry of the queue's pause. Failures
        are left out if the queue has a broken schedule, because that problem reports them."""
        queue = state.queue
        if ended_pause is not None:
            state = structs.replace(state, resumed=max(0.0, time.time() - ended_pause.ended))
        minutes = self._recent_metrics.minutes(queue)
        problems = []
        basic_problems = queue_state.judge_queue(state, thresholds)
        if not can_ask_consumers:
            basic_problems = [problem for problem in basic_problems if problem.state is not CheckState.NO_ANSWER]
        for problem in basic_problems:
            if problem.state is CheckState.DEAD_LETTERS:
                problems.append(self._dead_letters.explain(problem))
            elif problem.state is CheckState.PAUSED:
                problems.append(queues.explain_pause(problem, state, pause))
            elif problem.state in BACKLOGS:
                problems.append(queues.explain_backlog(problem, self._broker, state, minutes, ended_pause))
            elif not (problem.state is CheckState.FAILING and has_broken_schedule):
                problems.append(problem)
        kinds = {problem.state for problem in basic_problems}
        if CheckState.FAILING not in kinds and not has_broken_schedule:
            problems += failures.find_frequent_failures(state)
        problems += list(failures.find_outage(state)) or failures.find_endless_retries(state)
        if kinds.isdisjoint(BACKLOGS):
            problems += queues.find_slowdown(state, minutes)
        problems += [queues.with_slowdown(problem, minutes) for problem in failures.find_expiries(state)]
        return [*problems, *queues.find_cut_offs(state, self._recent_metrics.cut_offs(queue))]


class _CachedValue[T]:
    """Keeps the result of an expensive read for ``max_age`` seconds."""

    _value: T

    def __init__(self, max_age: float) -> None:
        self._max_age = max_age
        self._read_at: float | None = None

    def get(self, read: Callable[[], T]) -> T:
        now = time.monotonic()
        if self._read_at is None or now - self._read_at >= self._max_age:
            self._value = read()
            self._read_at = now
        return self._value


@contextmanager
def _report_read_error(source: str, problems: list[Problem]) -> Iterator[None]:
    """Turns a PostroomError in the block into a ``CANNOT_CHECK`` problem about ``source`` in ``problems``, so that a
    source that cannot be read never looks healthy."""
    try:
        yield
    except PostroomError as error:
        description = with_cause(
            f"Postroom could not check the {source}. Some problems may go unnoticed.", first_line(str(error))
        )
        problems.append(cannot_check(source, description))
