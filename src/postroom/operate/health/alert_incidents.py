"""Decides which alerts are due, from the current problems and from what people have been told.

Durations are counted in checks, so that they do not depend on the clocks of the consumers that take turns."""

import enum
from collections.abc import Mapping, Sequence
from typing import Final

from msgspec import Struct, field, structs

from postroom.base.policy.checks import CheckState, Level
from postroom.base.problem import BACKLOGS, Problem
from postroom.base.state_table import CHECKS_TO_CONFIRM, STATES
from postroom.base.text.identifiers import without_identifiers

from .queue_state import ALL_CONSUMERS

CHECKS_TO_RESOLVE: Final = 4
"""The number of checks in a row without a problem, after which it is resolved. It is multiplied by ``DAMPING_FACTOR``
each time that the problem returns, up to ``CHECKS_PER_HOUR``."""
DAMPING_FACTOR: Final = 5
CHECKS_PER_HOUR: Final = 120
GROWTH_FACTOR: Final = 10
"""A problem is reported again when its count has grown by this factor."""
MAX_ERRORS: Final = 50
"""The number of errors that an incident remembers. Further ones cause no alert."""
RECENT_FAILURE_AGE: Final = 20.0
"""After an outage of a handler, it is reported as often failing only if its latest failure is at most this old."""

BROKER_OUTAGE_STATES: Final = (CheckState.NO_BROKER, CheckState.NO_WRITES)
"""The states of the broker that hide most other problems, and cause others, such as queues without a consumer."""
STATES_REPORTED_IN_OUTAGE: Final = (
    *BROKER_OUTAGE_STATES,
    CheckState.DEAD_LETTERS,
    CheckState.DISK_FULL,
    CheckState.OPEN_TRANSACTION,
)
"""The states that are reported even during an outage of the broker."""
STALLED_STATES: Final = (
    CheckState.NO_CONSUMERS,
    CheckState.NOT_CONSUMING,
    CheckState.NO_ANSWER,
    CheckState.NO_FIGURES,
    CheckState.NO_QUEUE,
    CheckState.STARTING,
    CheckState.STOPPING,
    CheckState.STUCK,
    CheckState.PAUSED,
    CheckState.OLD_PAUSE,
)
"""The states of a queue that hide its other problems, because no events are processed."""
_ATTEMPT_STATES: Final = (
    CheckState.FAILING,
    CheckState.OFTEN_FAILING,
    CheckState.SCHEDULE_BROKEN,
    CheckState.DROPPED,
)
_OUTBOX_STATES: Final = (CheckState.OUTBOX_LATE, CheckState.NO_RELAY, CheckState.NO_TABLES)


class AlertReason(enum.StrEnum):
    """Why an alert is sent."""

    NEW = "new"
    NEW_ERROR = "new error"
    GROWN = "ten times as many"
    CRITICAL = "now critical"
    MORE = "more after a quiet hour"
    MORE_QUEUES = "more queues"


class Incident(Struct, omit_defaults=True):
    """A problem that checks have found. It is kept for an hour after it was resolved, to notice if it returns.

    Attributes:
        state: The value of a ``CheckState``. It is a string, because a newer version may have written it.
        path: The path of the problem's page in the dashboard.
        since: The Unix time at which the problem began.
        checks_present: How many checks in a row have found the problem.
        checks_absent: How many checks in a row have not found it.
        recurrences: How often the incident has been resolved before.
        is_reported: Whether an alert about it has been delivered.
        undelivered_text: The problem's sentence, if the first alert is due and has not been delivered.
        was_critical: Whether it has been reported as critical.
        count: The highest count that has been reported.
        errors: The errors that have been reported.
        latest_count: The problem's count at the latest check.
        checks_without_growth: How many checks have passed since the count last grew.
        queues: The number of affected queues that has been reported, if the problem affects several.
        checks_with_more_queues: How many checks in a row have found it in more queues than that.
    """

    subject: str
    state: str
    path: str
    since: float
    checks_present: int = field(default=0, name="seen")
    checks_absent: int = field(default=0, name="missed")
    recurrences: int = field(default=0, name="returns")
    is_reported: bool = field(default=False, name="told")
    undelivered_text: str = field(default="", name="undelivered")
    was_critical: bool = field(default=False, name="critical")
    count: int = 0
    errors: list[str] = []
    latest_count: int = field(default=0, name="latest")
    checks_without_growth: int = field(default=0, name="quiet")
    queues: int = 0
    checks_with_more_queues: int = field(default=0, name="spread")

    @property
    def is_open(self) -> bool:
        """Whether the first alert has been delivered or is due."""
        return self.is_reported or bool(self.undelivered_text)


class Alert(Struct, frozen=True):
    """A problem to tell people of. ``errors`` are those that they have not been told of."""

    problem: Problem
    reason: AlertReason = AlertReason.NEW
    errors: Sequence[str] = ()


class IncidentChanges(Struct):
    """The incidents after a check, the alerts that are due, and the resolved incidents by their keys."""

    incidents: dict[str, Incident] = {}
    alerts: list[Alert] = []
    resolved: dict[str, Incident] = {}

    def incidents_after_delivery(self) -> dict[str, Incident]:
        """Returns the incidents to keep once the alerts are delivered. Those with an alert are marked as reported,
        and resolved ones are reset. Until these are kept, each check finds the same alerts due."""
        incidents = dict(self.incidents)
        for alert in self.alerts:
            problem = alert.problem
            previous = incidents[alert.problem.key]
            incidents[problem.key] = structs.replace(
                previous,
                is_reported=True,
                undelivered_text="",
                was_critical=previous.was_critical or problem.level is Level.CRITICAL,
                count=max(previous.count, problem.count),
                errors=[*previous.errors, *alert.errors],
                checks_without_growth=0,
                queues=max(previous.queues, len(problem.queues)),
                checks_with_more_queues=0,
            )
        for key, incident in self.resolved.items():
            incidents[key] = Incident(
                incident.subject, incident.state, incident.path, incident.since, recurrences=incident.recurrences + 1
            )
        return incidents


def update_incidents(
    previous_incidents: Mapping[str, Incident], problems: Sequence[Problem], now: float
) -> IncidentChanges:
    """Compares a check's problems with the incidents of the previous check. Returns the updated incidents, the alerts
    that are due, and the incidents that are now resolved."""
    if any(problem.state in BROKER_OUTAGE_STATES for problem in problems):
        problems = [problem for problem in problems if problem.state in STATES_REPORTED_IN_OUTAGE]
    changes = IncidentChanges()
    for problem in problems:
        if problem.alerts and problem.key not in changes.incidents:
            _add_present_problem(changes, problem, previous_incidents, now)
    for key, previous in previous_incidents.items():
        if key not in changes.incidents:
            _add_absent_incident(changes, key, previous, problems)
    return changes


def _add_present_problem(
    changes: IncidentChanges, problem: Problem, previous_incidents: Mapping[str, Incident], now: float
) -> None:
    """Adds the incident of a problem that this check has found, and an alert if one is due."""
    incident = _record_occurrence(previous_incidents.get(problem.key), problem, now)
    incident.checks_present = max(incident.checks_present, _count_checks_as_outage(problem, previous_incidents) + 1)
    changes.incidents[problem.key] = incident
    new_errors = _find_new_errors(incident, problem)
    reason = _find_alert_reason(incident, problem, new_errors)
    if reason is None:
        return
    if not incident.is_reported and _is_recovering(problem, previous_incidents):
        return
    changes.alerts.append(Alert(problem, reason, new_errors))
    incident.undelivered_text = "" if incident.is_reported else problem.sentence()


def _add_absent_incident(changes: IncidentChanges, key: str, previous: Incident, problems: Sequence[Problem]) -> None:
    """Keeps, resolves or forgets an incident whose problem this check has not found."""
    incident = structs.replace(previous, checks_present=0, checks_absent=previous.checks_absent + 1)
    if not incident.is_open:
        if incident.recurrences and incident.checks_absent < CHECKS_PER_HOUR:
            changes.incidents[key] = incident
        return
    if any(_hides(problem, previous) for problem in problems):
        incident.checks_absent = 0
    changes.incidents[key] = incident
    required_checks = min(CHECKS_TO_RESOLVE * DAMPING_FACTOR**incident.recurrences, CHECKS_PER_HOUR)
    if incident.checks_absent >= required_checks:
        changes.resolved[key] = incident


def _record_occurrence(previous: Incident | None, problem: Problem, now: float) -> Incident:
    """Returns the incident as it is after one more check has found its problem."""
    if previous is None or not (previous.checks_present or previous.is_open):
        recurrences = previous.recurrences if previous else 0
        previous = Incident(problem.subject, state="", path="", since=problem.since or now, recurrences=recurrences)
    incident = structs.replace(
        previous,
        state=problem.state.value,
        path=problem.path,
        checks_present=previous.checks_present + 1,
        checks_absent=0,
        latest_count=problem.count,
    )
    if len(problem.queues) > previous.queues:
        incident.checks_with_more_queues += 1
    else:
        incident.checks_with_more_queues = 0
    if problem.state is CheckState.DEAD_LETTERS:
        incident.count = min(incident.count, problem.count)  # some were requeued or dropped
        if problem.count <= previous.latest_count:
            incident.checks_without_growth += 1
        elif previous.checks_without_growth < CHECKS_PER_HOUR:
            incident.checks_without_growth = 0
        else:
            incident.latest_count = previous.latest_count  # the growth stays new until it has been reported
    return incident


def _count_checks_as_outage(problem: Problem, previous_incidents: Mapping[str, Incident]) -> int:
    """Returns how many preceding checks have found an often failing queue as failing, without an alert. If nearly all
    attempts fail, the two states alternate, and neither would be confirmed alone."""
    if problem.state is not CheckState.OFTEN_FAILING or problem.quiet > RECENT_FAILURE_AGE:
        return 0
    outage = previous_incidents.get(structs.replace(problem, state=CheckState.FAILING).key)
    if outage is None or outage.is_reported:
        return 0
    return outage.checks_present


def _find_new_errors(incident: Incident, problem: Problem) -> list[str]:
    """Returns the problem's errors that have not been reported, as far as the incident has room for them."""
    distinct_errors = dict.fromkeys([problem.error, *problem.errors])
    new_errors = []
    for error in filter(None, distinct_errors):
        former_error = without_identifiers(error, "…")  # Release 0.9 also masked SMTP codes and servers' addresses.
        if error not in incident.errors and former_error not in incident.errors:
            new_errors.append(error)
    room = max(0, MAX_ERRORS - len(incident.errors))
    return new_errors[:room]


def _find_alert_reason(incident: Incident, problem: Problem, new_errors: list[str]) -> AlertReason | None:
    if not incident.is_reported:
        required_checks = STATES[problem.state].confirmations or CHECKS_TO_CONFIRM
        if incident.undelivered_text or incident.checks_present >= required_checks:
            return AlertReason.NEW
        return None
    if new_errors:
        return AlertReason.NEW_ERROR
    if problem.state is not CheckState.RETRYING and problem.count >= GROWTH_FACTOR * max(incident.count, 1):
        return AlertReason.GROWN
    if problem.level is Level.CRITICAL and not incident.was_critical:
        return AlertReason.CRITICAL
    if problem.count > incident.latest_count and incident.checks_without_growth >= CHECKS_PER_HOUR:
        return AlertReason.MORE
    if incident.checks_with_more_queues >= CHECKS_TO_CONFIRM:
        return AlertReason.MORE_QUEUES
    return None


def _is_recovering(problem: Problem, previous_incidents: Mapping[str, Incident]) -> bool:
    """Returns whether the share of failures is high only because of an outage that was already reported."""
    if problem.quiet <= RECENT_FAILURE_AGE:
        return False
    for incident in previous_incidents.values():
        is_outage = incident.state in (CheckState.FAILING, CheckState.SCHEDULE_BROKEN)
        was_reported = incident.is_reported or incident.recurrences > 0
        if incident.subject == problem.subject and is_outage and was_reported:
            return True
    return False


def _hides(problem: Problem, incident: Incident) -> bool:
    """Returns whether a check could not have found the incident, because of this problem."""
    if problem.state is CheckState.CANNOT_CHECK:
        hidden_states = [state for state, row in STATES.items() if problem.subject in row.sources]
        return not hidden_states or incident.state in hidden_states  # An unknown source hides all states.
    if problem.state in BROKER_OUTAGE_STATES:
        return incident.state not in BROKER_OUTAGE_STATES
    if problem.state is CheckState.NO_DATABASE:
        return incident.state in (*_OUTBOX_STATES, CheckState.OPEN_TRANSACTION)
    if problem.subject == ALL_CONSUMERS:
        return incident.state not in (*BROKER_OUTAGE_STATES, *_OUTBOX_STATES, CheckState.DEAD_LETTERS)
    if incident.subject in problem.queues:
        if incident.state == problem.state or (incident.state in BACKLOGS and problem.state in BACKLOGS):
            return True  # The queue's problem is part of this one now.
    elif problem.subject != incident.subject and not (problem.queues and incident.queues):
        return False
    if incident.state == CheckState.DEAD_LETTERS:
        return problem.state is CheckState.NO_FIGURES
    if problem.state in (CheckState.FAILING, CheckState.SCHEDULE_BROKEN):
        return incident.state in (*_ATTEMPT_STATES, *BACKLOGS, CheckState.STUCK, CheckState.SLOW)
    if problem.state is CheckState.OFTEN_FAILING:
        return incident.state == CheckState.FAILING and problem.quiet <= RECENT_FAILURE_AGE
    if problem.state is CheckState.LONG_RUNNING:
        return incident.state == CheckState.STUCK
    if problem.state in BACKLOGS:
        return incident.state == CheckState.SLOW
    return problem.state in STALLED_STATES
