"""Reads all sources, and makes the list of problems."""

import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from typing import Final, Generic, TypeVar

from msgspec import structs

from postroom.base.formatting import first_line
from postroom.base.policy.checks import CheckState, CheckThresholds, Level
from postroom.base.problem import BACKLOGS, Problem, headline
from postroom.base.wire.stream import is_stream
from postroom.brokers.base import Broker
from postroom.brokers.interface.inspection import Figures
from postroom.core.queues import registry
from postroom.core.relay.sources import sources
from postroom.core.runtime.runtime import current, settings
from postroom.errors import PostroomError
from postroom.operate.events.audit import AuditEntry, latest_pauses
from postroom.operate.health import queue_state, service_checks
from postroom.operate.health.listing import ListedQueue, QueueListing, list_queues_in_broker

from . import failures, flows, queues, schedules
from .alerts import find_undelivered_alerts
from .causes import combine_by_cause, worst_first
from .consequences import without_consequences
from .controls import find_control_problems
from .dead_letters import DeadLetterSummaries
from .infrastructure import find_infrastructure_problems
from .old_code import find_old_code
from .overlooked_events import OverlookedEventFinder
from .recent_metrics import RecentMetrics

MAX_AGE: Final = 15.0
"""Seconds for which what is known about schedules and flows is used again."""
MAX_REMOTE_AGE: Final = 25.0
"""The same for the metrics and the surroundings on RabbitMQ, where each read needs a connection and many requests."""

WITHOUT_WRITES: Final = frozenset(
    {CheckState.NO_CONSUMERS, CheckState.NO_ANSWER, CheckState.STUCK, CheckState.SCHEDULE_LATE}
)
"""What follows if the broker refuses writes. These are then left out, because they would hide the cause."""

T = TypeVar("T")


class ProblemFinder:
    """Finds the problems of an application. Keep one for as long as the process runs, because it caches what is
    expensive to read. Only one thread may use it at a time.

    If the application is imported, a queue without one of its handlers is a problem only if it is abandoned or
    ``named``. If not, all queues are checked alike. ``not_checked`` says what is missing."""

    def __init__(
        self,
        broker: Broker,
        bounds_of: queue_state.ThresholdLookup | None = None,
        named: Collection[str] = (),
    ) -> None:
        self._named = named
        self._broker = broker
        self._bounds_of = bounds_of
        self._past = RecentMetrics(broker)
        self._letters = DeadLetterSummaries(broker)
        self._overlooked = OverlookedEventFinder(broker)
        self._schedules = _CachedValue[schedules.ScheduleSnapshot](MAX_AGE)
        self._flows = _CachedValue[list[Problem]](MAX_AGE)
        age = 0.0 if broker.polls_cheaply else MAX_REMOTE_AGE
        self._metrics = _CachedValue[None](age)
        self._without_queue = _CachedValue[dict[str, int]](age)
        self._surroundings = _CachedValue[list[Problem]](age)
        self._alerts = _CachedValue[list[Problem]](age)

    def find(self, listed: QueueListing | None = None) -> list[Problem]:
        """Returns all problems, one for each cause and the worst first. A source that cannot be read is a problem
        too, so this raises no PostroomError. Pass ``listed`` if you have just read the state of all queues."""
        return combine_by_cause(self.find_by_queue(listed))

    def find_by_queue(self, listed: QueueListing | None = None) -> list[Problem]:
        """Returns what ``find`` does, but each queue has its own problems, also if they share a cause."""
        found: list[Problem] = []
        try:
            if listed is None:
                listed = queue_state.list_checked_queues(self._broker, [])
            found += self.find_in_queues(listed)
            found += self.of_missing_queues(listed)
            found += self._of_former_queues(listed)
        except PostroomError as error:
            found.append(Problem(Level.CRITICAL, CheckState.NO_BROKER, "broker", str(error), "postroom doctor"))
        with _reading("outbox", found):
            statuses = service_checks.check_outbox([], service_checks.OUTBOX_BOUNDS).statuses if sources() else []
            found += [each for each in statuses if each.level]
        with _reading("surroundings", found):
            reports = [report for state in listed.queues for report in state.reports] if listed else []
            found += self._surroundings.get(lambda: find_infrastructure_problems(self._broker, reports))
        if listed is not None:
            with _reading("delivery of alerts", found):
                found += self._alerts.get(lambda: find_undelivered_alerts(self._broker))
        if any(each.state is CheckState.NO_WRITES for each in found):
            found = [each for each in found if each.state not in WITHOUT_WRITES]
        return worst_first(found)

    def error_examples(self, listed: QueueListing) -> dict[str, dict[str, str]]:
        """Returns a real error for the ``errors`` of the problems that were last found, by queue and signature. These
        may quote payloads, so they are no part of a problem, which alerts send and store."""
        found = {}
        for state in listed.queues:
            sources = [*(report.recent.examples for report in state.failures), self._letters.examples(state.queue)]
            found[state.queue] = {
                headline(group): headline(error) for source in sources for group, error in source.items()
            }
        return found

    def of_missing_queues(self, listed: QueueListing) -> list[Problem]:
        """Returns a problem for each queue that did not exist when its delayed events became due."""
        reported = {state.queue for state in listed.queues if state.figures is None}
        overdue = self._without_queue.get(self._broker.without_queue)
        return [
            queue_state.overdue_problem(queue, count) for queue, count in overdue.items() if queue not in reported
        ]

    def find_in_queues(self, listed: QueueListing) -> list[Problem]:
        """Returns one problem for each cause in the queues and their consumers, unsorted. Raises BrokerError."""
        return without_consequences(self.symptoms(listed))

    def symptoms(self, listed: QueueListing) -> list[Problem]:
        """Returns everything that is wrong with the queues and their consumers, also if it follows from something
        else. Raises BrokerError."""
        states = self._complete(listed)
        found: list[Problem] = []
        if listed.report_error:
            subject = queue_state.ALL_CONSUMERS
            found.append(
                Problem(Level.CRITICAL, CheckState.NO_ANSWER, subject, listed.report_error, "postroom doctor")
            )
        with _reading("metrics", found):
            self._metrics.get(self._past.update)
            for queue, state in states.items():
                aged = structs.replace(state, backlog_age=self._past.backlog_age(queue, time.time()))
                states[queue] = failures.with_stored_failures(aged, self._broker, self._past)
        with _reading("schedules", found):
            found += schedules.find_schedule_problems(
                self._schedules.get(lambda: schedules.read_schedules(self._broker)), states
            )
        with _reading("flows", found):
            found += self._flows.get(lambda: flows.find_overdue_flows(self._broker, states))
        with _reading("limits", found):
            found += find_control_problems(self._broker, states)
        pauses: dict[str, AuditEntry] = {}
        with _reading("audit log", found):
            pauses = latest_pauses(self._broker, [name for name, state in states.items() if _is_paused(state)])
        broken = {problem.subject for problem in found if problem.state is CheckState.SCHEDULE_BROKEN}
        bounds_of = self._bounds_of or queue_state.declared_thresholds()
        for queue, state in states.items():
            found += self._of_queue(
                state, bounds_of(queue), bool(listed.report_error), pauses.get(queue), queue in broken
            )
        found += self._overlooked.find(states.values(), bounds_of)
        for state in listed.queues:
            if state.queue not in states:
                found += queues.find_abandoned_queue(state)
        self._letters.keep_only({each.queue for each in found if each.state is CheckState.DEAD_LETTERS})
        found = [self._with_culprits(each, states.get(each.subject)) for each in found]
        found += [each for queue in states for each in failures.find_caught_step_failures(queue, self._past, found)]
        found += find_old_code(list(states.values()))
        return [*found, *queues.find_memory_growth(list(states.values()))]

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
            what = "policies and queues that the application does not declare" if all_queues else "policies"
            is_set = settings().management
            why = ", which does not answer or lists no queue" if is_set else " (the setting management)"
            gaps.append(f"{what} were not checked, because RabbitMQ lists them only through its management API{why}")
        return "; ".join([*gaps, *self._broker.unchecked_hazards()])

    def _of_former_queues(self, listed: QueueListing) -> list[Problem]:
        """Returns the problems of abandoned queues that only the metrics name: a deploy has removed their jobs, and
        the broker cannot list its queues. Raises BrokerError."""
        if self._broker.lists_queues:
            return []
        names = self._past.queues() - {state.queue for state in listed.queues} - registry.assignments().keys()
        if not names:
            return []
        found: list[Problem] = []
        for queue, figures in self._broker.all_figures(sorted(names), queue_state.SAMPLE_AGE).items():
            if isinstance(figures, Figures):
                found += queues.find_abandoned_queue(ListedQueue(queue, figures))
        return found

    def _complete(self, listed: QueueListing) -> dict[str, ListedQueue]:
        """Returns the states of the queues to check, by name: those with a handler, or all if the application has
        none. For a queue without a consumer, it also gets the reports of consumers that cannot start, which say
        why."""
        assigned = registry.assignments()
        states = {
            state.queue: state
            for state in listed.queues
            if not is_stream(state.queue) and (state.queue in assigned or state.queue in self._named or not assigned)
        }
        idle = [state for state in states.values() if not (state.asked or state.error or _is_paused(state))]
        unasked = [state.queue for state in idle if state.queue in assigned]
        if unasked and not listed.report_error:
            asked = list_queues_in_broker(self._broker, unasked, starting=unasked).queues
            states |= {state.queue: state for state in asked if state.reports}
        return states

    def _with_culprits(self, problem: Problem, state: ListedQueue | None) -> Problem:
        if state is None or problem.state not in failures.FAILURE_STATES:
            return problem
        return failures.with_culprits(problem, state, self._past.minutes(state.queue))

    def _of_queue(
        self, state: ListedQueue, bounds: CheckThresholds, silenced: bool, pause: AuditEntry | None, is_broken: bool
    ) -> list[Problem]:
        """Returns a queue's problems with their causes. Its failures are left out if its schedule ``is_broken``.
        ``silenced`` says that no consumer can be asked, and ``pause`` is the audit entry of the queue's pause."""
        queue, minutes, found = state.queue, self._past.minutes(state.queue), []
        checked = queue_state.judge_queue(state, bounds)
        if silenced:
            checked = [problem for problem in checked if problem.state is not CheckState.NO_ANSWER]
        for problem in checked:
            if problem.state is CheckState.DEAD_LETTERS:
                found.append(self._letters.explain(problem))
            elif problem.state is CheckState.PAUSED:
                found.append(queues.explain_pause(problem, state, pause))
            elif problem.state in BACKLOGS:
                found.append(queues.explain_backlog(problem, self._broker, state, minutes))
            elif not (problem.state is CheckState.FAILING and is_broken):
                found.append(problem)
        kinds = {problem.state for problem in checked}
        if CheckState.FAILING not in kinds and not is_broken:
            found += failures.find_frequent_failures(state)
        found += failures.find_endless_retries(state)
        if kinds.isdisjoint(BACKLOGS):
            found += queues.find_slowdown(state, minutes)
        found += [queues.with_slowdown(each, minutes) for each in failures.find_expiries(state)]
        return [*found, *queues.find_cut_offs(state, self._past.cut_offs(queue))]


def _is_paused(state: ListedQueue) -> bool:
    return state.figures is not None and state.figures.paused


class _CachedValue(Generic[T]):
    def __init__(self, max_age: float) -> None:
        self._max_age = max_age
        self._known: tuple[float, T] | None = None

    def get(self, read: Callable[[], T]) -> T:
        if self._known is None or time.monotonic() - self._known[0] >= self._max_age:
            self._known = time.monotonic(), read()
        return self._known[1]


@contextmanager
def _reading(source: str, found: list[Problem]) -> Iterator[None]:
    """Turns a PostroomError in the block into a ``CANNOT_CHECK`` problem about ``source`` in ``found``, so that a
    source that cannot be read never looks healthy."""
    try:
        yield
    except PostroomError as error:
        what = f"this cannot be read, so problems may be missing: {first_line(str(error))}"
        found.append(Problem(Level.UNKNOWN, CheckState.CANNOT_CHECK, source, what, "postroom doctor"))
