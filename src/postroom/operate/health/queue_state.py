"""Reads the queues that are checked, and turns the judgements of ``policy.checks`` into problems."""

from collections.abc import Callable
from typing import Final

from msgspec import structs

from postroom.base.formatting import pluralize
from postroom.base.policy import checks
from postroom.base.policy.checks import CheckState, CheckThresholds, Judgement, Level
from postroom.base.policy.failures import sum_recent_attempts
from postroom.base.policy.report import backlog, main_occupant
from postroom.base.problem import Problem, with_errors
from postroom.base.wire.stream import is_stream
from postroom.brokers.base import Broker
from postroom.brokers.interface.inspection import Figures
from postroom.core.queues import registry
from postroom.errors import BrokerError
from postroom.operate.queue_names import OVERDUE_REMEDY, describe_overdue, known_queues, require_queue

from .check_texts import describe_state
from .listing import ListedQueue, QueueListing, list_queues_in_broker

SAMPLE_AGE: Final = 10.0
"""Seconds for which the figures of queues without a handler may be old, so that RabbitMQ is not asked for each
one."""

WITHOUT_WORKER_REMEDY: Final = "postroom help no-consumers"

ALL_CONSUMERS = "all consumers"
"""A subject. Stored incidents and the labels of metrics contain it, so it must not be reworded."""
"""The subject of the status that says that no consumer can be asked."""

ThresholdLookup = Callable[[str], CheckThresholds]
"""Returns the bounds of a queue."""


def list_checked_queues(broker: Broker, queues: list[str]) -> QueueListing:
    """Returns the state of these queues, or of all that have a handler or are abandoned. Raises BrokerError if the
    broker cannot be reached, and UnknownQueue."""
    for queue in queues:
        require_queue(broker, queue)
    broker.delayed()  # if the broker is away, wait for one deadline instead of one per queue
    assigned = registry.assignments()
    if queues or not assigned:
        names = queues or known_queues(broker)
        return list_queues_in_broker(broker, names, starting=names)
    others = [name for name in known_queues(broker) if name not in assigned and not is_stream(name)]
    sampled = broker.all_figures(others, SAMPLE_AGE) if others else {}
    names = [*assigned, *(name for name, figures in sampled.items() if is_abandoned(figures))]
    listed = list_queues_in_broker(broker, names, starting=names)
    listed.queues = [state for state in listed.queues if state.queue in assigned or is_abandoned(state.figures)]
    return listed


def is_abandoned(figures: Figures | BrokerError | None) -> bool:
    """Returns whether old events wait for no consumer, which is a problem even if the queue has no known handler."""
    return isinstance(figures, Figures) and checks.is_abandoned(
        figures.ready, figures.oldest, figures.consumers, figures.paused
    )


def level_without_worker(state: ListedQueue) -> Level:
    """Returns the level of an abandoned queue. It is only a warning if the broker does not know the events' age,
    because another program may be about to take them."""
    return Level.WARNING if state.figures is None or state.figures.oldest is None else Level.CRITICAL


def overdue_problem(queue: str, count: int) -> Problem:
    """Returns the warning that ``count`` delayed events came due while their queue did not exist."""
    return Problem(
        Level.WARNING, CheckState.NO_QUEUE, queue, describe_overdue(count), OVERDUE_REMEDY, queue, count=count
    )


def judge_queue(state: ListedQueue, bounds: CheckThresholds) -> list[Problem]:
    """Returns the problems that a queue's figures and reports show, the worst first, without their causes."""
    if state.error is not None:
        return [
            Problem(Level.UNKNOWN, CheckState.NO_FIGURES, state.queue, state.error, "postroom doctor", state.queue)
        ]
    if state.figures is None:
        what = "it does not exist in the broker, so no worker serves it"
        command = f"postroom worker {state.queue}"
        return [Problem(Level.CRITICAL, CheckState.NO_QUEUE, state.queue, what, command, state.queue)]
    return [_problem(state, judgement, bounds) for judgement in checks.judge(state.observation, bounds)]


def status_without_problem(state: ListedQueue, bounds: CheckThresholds) -> Problem:
    """Returns what a check says of a queue in which it has found nothing."""
    judgement = checks.judge_backlog(state.observation, bounds)
    if judgement.level:  # Another check reports that.
        judgement = Judgement(Level.OK, CheckState.FINE)
    return structs.replace(_problem(state, judgement, bounds), remedy="")


def _problem(state: ListedQueue, judgement: Judgement, bounds: CheckThresholds) -> Problem:
    seen = state.observation
    what, command = describe_state(state.queue, seen, judgement, bounds)
    is_dead = judgement.state is CheckState.DEAD_LETTERS
    if state.waiting_flows and not is_dead:
        what += f"; {pluralize(state.waiting_flows, 'waiting flow')}"
    count = seen.dead if is_dead else backlog(seen.ready, state.reports)
    problem = Problem(judgement.level, judgement.state, state.queue, what, command, state.queue, count=count)
    if is_dead or judgement.state is CheckState.FAILING:
        return with_errors(problem, sum_recent_attempts(state.failures).errors)
    is_blocked = judgement.state in (CheckState.STUCK, CheckState.STARTING, CheckState.LONG_RUNNING)
    if is_blocked and (occupant := main_occupant(state.reports)):
        return structs.replace(problem, common=(("occupied_by", occupant.queue),))
    return problem


def declared_thresholds() -> ThresholdLookup:
    """Returns the thresholds that the imported handlers declare, and the default ones for other queues. A dedicated
    queue may scale to zero, unless its consumer has a schedule to publish."""
    assignments = registry.assignments()
    owners = {name: assignment for assignment in assignments.values() for name in assignment.companions}

    def bounds_of(queue: str) -> CheckThresholds:
        if (assignment := assignments.get(queue)) is None:
            return CheckThresholds()
        owner = owners.get(queue, assignment)
        scales_to_zero = owner.options.dedicated and owner.schedule is None
        return CheckThresholds(assignment.options.burst, assignment.options.steady, scales_to_zero=scales_to_zero)

    return bounds_of
