"""Reads the queues that are checked, and turns the judgements of ``policy.checks`` into problems."""

from collections.abc import Callable
from typing import Final

from msgspec import structs

from postroom.base.formatting import count_with_verb
from postroom.base.policy import checks
from postroom.base.policy.checks import CheckState, CheckThresholds, Judgement, Level
from postroom.base.policy.culprits import find_failing_key
from postroom.base.policy.failures import sum_recent_attempts
from postroom.base.policy.report import backlog, main_occupant
from postroom.base.problem import Problem, with_cause, with_errors
from postroom.base.text.shell import shell_command
from postroom.base.wire.stream import is_stream
from postroom.brokers.base import Broker
from postroom.brokers.interface.inspection import Figures
from postroom.core.queues import registry
from postroom.errors import BrokerError
from postroom.operate.queue_names import describe_overdue, known_queues, require_queue

from .check_texts import describe_state, with_failing_key
from .listing import ListedQueue, QueueListing, list_queues_in_broker

SAMPLE_AGE: Final = 10.0
"""Seconds for which the figures of queues without a handler may be old, so that RabbitMQ is not asked for each
one."""

WITHOUT_WORKER_REMEDY: Final = "postroom help no-consumers"

ALL_CONSUMERS = "all consumers"
"""The subject of the problem that no consumer can be asked. Stored incidents and the labels of metrics contain it, so
it must not be reworded."""

ThresholdLookup = Callable[[str], CheckThresholds]
"""A function that returns the thresholds for a queue's name."""


def list_checked_queues(broker: Broker, queues: list[str]) -> QueueListing:
    """Returns the state of these queues, or of all that have a handler or are abandoned. Raises BrokerError if the
    broker cannot be reached, and UnknownQueue."""
    for queue in queues:
        require_queue(broker, queue)
    broker.delayed()  # if the broker is down, wait for one deadline instead of one per queue
    assignments = registry.assignments()
    if queues or not assignments:
        names = queues or known_queues(broker)
        return list_queues_in_broker(broker, names, starting=names)
    unassigned_queues = [name for name in known_queues(broker) if name not in assignments and not is_stream(name)]
    sampled_figures = broker.all_figures(unassigned_queues, SAMPLE_AGE) if unassigned_queues else {}
    names = [*assignments, *(name for name, figures in sampled_figures.items() if is_abandoned(figures))]
    listing = list_queues_in_broker(broker, names, starting=names)
    listing.queues = [state for state in listing.queues if state.queue in assignments or is_abandoned(state.figures)]
    return listing


def is_abandoned(figures: Figures | BrokerError | None) -> bool:
    """Returns whether old events wait for no consumer, which is a problem even if the queue has no known handler."""
    return isinstance(figures, Figures) and checks.is_abandoned(
        figures.ready, figures.oldest, figures.consumers, paused=figures.paused
    )


def level_without_worker(state: ListedQueue) -> Level:
    """Returns the level of an abandoned queue. It is only a warning if the broker does not know the events' age,
    because another program may be about to take them."""
    if state.figures is None or state.figures.oldest is None:
        return Level.WARNING
    return Level.CRITICAL


def overdue_problem(queue: str, count: int) -> Problem:
    """Returns the warning that ``count`` delayed events came due while their queue did not exist."""
    remedy = "postroom worker to run them, or postroom cancel to delete one"
    return Problem.of_queue(queue, Level.WARNING, CheckState.NO_QUEUE, describe_overdue(count), remedy, count=count)


def judge_queue(state: ListedQueue, thresholds: CheckThresholds) -> list[Problem]:
    """Returns the problems that a queue's figures and reports show, the worst first, without their causes."""
    if state.error is not None:
        return [
            Problem.of_queue(
                state.queue,
                level=Level.UNKNOWN,
                state=CheckState.NO_FIGURES,
                what=with_cause("The queue cannot be checked.", state.error),
                remedy="postroom doctor",
            )
        ]
    if state.figures is None:
        description = "The queue does not exist in the broker. No worker is running for it."
        command = shell_command(t"postroom worker {state.queue}")
        return [Problem.of_queue(state.queue, Level.CRITICAL, CheckState.NO_QUEUE, description, command)]
    return [_make_problem(state, judgement, thresholds) for judgement in checks.judge(state.observation, thresholds)]


def status_without_problem(state: ListedQueue, thresholds: CheckThresholds) -> Problem:
    """Returns what a check says of a queue in which it has found nothing."""
    judgement = checks.judge_backlog(state.observation, thresholds)
    if judgement.level:  # Another check reports that.
        judgement = Judgement(Level.OK, CheckState.FINE)
    return structs.replace(_make_problem(state, judgement, thresholds), remedy="")


def _make_problem(state: ListedQueue, judgement: Judgement, thresholds: CheckThresholds) -> Problem:
    observation = state.observation
    description, command = describe_state(state.queue, observation, judgement, thresholds)
    is_dead = judgement.state is CheckState.DEAD_LETTERS
    if state.waiting_flows and not is_dead:
        description += f" {count_with_verb(state.waiting_flows, 'flow')} waiting."
    count = observation.dead if is_dead else backlog(observation.ready, state.reports)
    problem = Problem.of_queue(state.queue, judgement.level, judgement.state, description, command, count=count)
    if judgement.state is CheckState.FAILING:
        problem = with_failing_key(problem, find_failing_key(state.failures))
    if is_dead or judgement.state is CheckState.FAILING:
        return with_errors(problem, sum_recent_attempts(state.failures).errors)
    is_blocked = judgement.state in (CheckState.STUCK, CheckState.STARTING, CheckState.LONG_RUNNING)
    if is_blocked:
        occupant = main_occupant(state.reports)
        if occupant:
            return structs.replace(problem, common=(("occupied_by", occupant.queue),))
    return problem


def declared_thresholds() -> ThresholdLookup:
    """Returns the thresholds that the imported handlers declare, and the default ones for other queues. A dedicated
    queue may scale to zero, unless its consumer has a schedule to publish."""
    assignments = registry.assignments()
    owners = {}
    for assignment in assignments.values():
        for companion in assignment.companions:
            owners[companion] = assignment

    def get_thresholds(queue: str) -> CheckThresholds:
        assignment = assignments.get(queue)
        if assignment is None:
            return CheckThresholds()
        owner = owners.get(queue, assignment)
        scales_to_zero = owner.options.dedicated and owner.schedule is None
        return CheckThresholds(assignment.options.burst, assignment.options.steady, scales_to_zero=scales_to_zero)

    return get_thresholds
