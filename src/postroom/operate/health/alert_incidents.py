"""Decides which alerts are due, from the current problems and from what people have been told.

Durations are counted in checks, so that they do not depend on the clocks of the consumers that take turns."""

import enum
from collections.abc import Mapping, Sequence
from typing import Final

from msgspec import Struct, structs

from postroom.base.policy.checks import CheckState, Level
from postroom.base.problem import BACKLOGS, Problem

from .queue_state import ALL_CONSUMERS

CHECKS_TO_CONFIRM: Final = 3
"""The number of checks in a row that must find a problem, because a restart is no incident."""
CONFIRM_SOONER: Final = {
    CheckState.DEAD_LETTERS: 1,
    # Their detectors have waited already.
    CheckState.OFTEN_FAILING: 2,
    CheckState.RETRYING: 2,
    CheckState.OLD_PAUSE: 2,
    CheckState.OLD_KEY_PAUSE: 2,
    CheckState.SCHEDULE_LATE: 2,
    CheckState.FLOWS_WAITING: 2,
    CheckState.MEMORY_GROWS: 2,
    CheckState.OPEN_TRANSACTION: 2,
}
CHECKS_TO_RESOLVE: Final = 4
"""The number of checks in a row without a problem, after which it is resolved. It is multiplied by ``DAMPING`` each
time that the problem returns, up to ``CHECKS_PER_HOUR``."""
DAMPING: Final = 5
CHECKS_PER_HOUR: Final = 120
GROWTH: Final = 10
MAX_ERRORS: Final = 50
"""The number of errors that an incident remembers. Further ones cause no alert."""
STILL_FAILING: Final = 20.0
"""After an outage of a handler, it is reported as often failing only if its latest failure is at most this old."""

BROKER_OUTAGE_STATES: Final = (CheckState.NO_BROKER, CheckState.NO_WRITES)
"""The states of the broker that hide most other problems, and cause others, such as queues without a consumer."""
INDEPENDENT: Final = (
    *BROKER_OUTAGE_STATES,
    CheckState.DEAD_LETTERS,
    CheckState.DISK_FULL,
    CheckState.OPEN_TRANSACTION,
)
"""The states that are reported even then."""
NOT_WORKING: Final = (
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
_OF_ATTEMPTS: Final = (CheckState.FAILING, CheckState.OFTEN_FAILING, CheckState.SCHEDULE_BROKEN, CheckState.DROPPED)
_OF_OUTBOXES: Final = (CheckState.OUTBOX_LATE, CheckState.NO_RELAY, CheckState.NO_TABLES)
FOUND_IN: Final = {
    "metrics": (*_OF_ATTEMPTS, CheckState.SLOW, CheckState.CUT_OFF),
    "schedules": (CheckState.SCHEDULE_LATE, CheckState.SCHEDULE_BROKEN),
    "flows": (CheckState.FLOWS_WAITING,),
    "delay queues": (CheckState.DELAYS_BLOCKED,),
    "limits": (CheckState.OLD_KEY_PAUSE, CheckState.UNUSED_LIMITS),
    "audit log": (CheckState.OLD_PAUSE,),
    "outbox": (*_OF_OUTBOXES, CheckState.NO_DATABASE),
}
"""The states that are hidden while a source cannot be read. A source that is not listed hides all."""


class AlertReason(enum.StrEnum):
    """Why an alert is sent."""

    NEW = "new"
    NEW_ERROR = "new error"
    GROWN = "ten times as many"
    CRITICAL = "now critical"
    MORE = "more after a quiet hour"
    MORE_QUEUES = "more queues"


class Incident(Struct, omit_defaults=True):
    """A problem that checks have found. It is kept for an hour after it was resolved, to notice if it returns."""

    subject: str
    state: str  # not a CheckState, because a newer version may have written it
    path: str
    since: float
    seen: int = 0  # checks in a row that have found it
    missed: int = 0  # checks in a row that have not
    returns: int = 0
    told: bool = False
    undelivered: str = ""  # its sentence, if the first alert is due and has not been delivered
    critical: bool = False  # this and the next two fields say what people have been told
    count: int = 0
    errors: list[str] = []
    latest: int = 0  # its count at the latest check
    quiet: int = 0  # checks since the count has last grown
    queues: int = 0  # of how many people have been told, if the problem affects several
    spread: int = 0  # checks in a row that have found it in more queues than that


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

    def delivered(self) -> dict[str, Incident]:
        """Returns the incidents to keep once the alerts are delivered: alerted ones are marked as told, and resolved
        ones are reset. Until these are kept, each check finds the same alerts due."""
        incidents = dict(self.incidents)
        for alert in self.alerts:
            problem, before = alert.problem, incidents[alert.problem.key]
            incidents[problem.key] = structs.replace(
                before,
                told=True,
                undelivered="",
                critical=before.critical or problem.level is Level.CRITICAL,
                count=max(before.count, problem.count),
                errors=[*before.errors, *alert.errors],
                quiet=0,
                queues=max(before.queues, len(problem.queues)),
                spread=0,
            )
        for key, each in self.resolved.items():
            incidents[key] = Incident(each.subject, each.state, each.path, each.since, returns=each.returns + 1)
        return incidents


def update_incidents(known: Mapping[str, Incident], problems: Sequence[Problem], now: float) -> IncidentChanges:
    """Compares a check's problems with the ``known`` incidents of the previous check. Returns the updated incidents,
    the alerts that are due, and the incidents that are now resolved."""
    if any(problem.state in BROKER_OUTAGE_STATES for problem in problems):
        problems = [problem for problem in problems if problem.state in INDEPENDENT]
    result = IncidentChanges()
    for problem in problems:
        if problem.alerts and problem.key not in result.incidents:
            incident = result.incidents[problem.key] = _seen(known.get(problem.key), problem, now)
            incident.seen = max(incident.seen, _seen_as_outage(problem, known) + 1)
            if (alert := _alert(incident, problem)) and (incident.told or not _is_recovering(problem, known)):
                result.alerts.append(alert)
                incident.undelivered = "" if incident.told else problem.sentence()
    for key, before in known.items():
        if key in result.incidents:
            continue
        is_open = before.told or bool(before.undelivered)
        missed = 0 if is_open and any(_hides(each, before) for each in problems) else before.missed + 1
        incident = structs.replace(before, seen=0, missed=missed)
        if is_open or (incident.returns and missed < CHECKS_PER_HOUR):
            result.incidents[key] = incident
        if is_open and missed >= min(CHECKS_TO_RESOLVE * DAMPING**incident.returns, CHECKS_PER_HOUR):
            result.resolved[key] = incident
    return result


def _seen(before: Incident | None, problem: Problem, now: float) -> Incident:
    if before is None or not (before.seen or before.told or before.undelivered):
        before = Incident(problem.subject, "", "", problem.since or now, returns=before.returns if before else 0)
    incident = structs.replace(
        before, state=problem.state.value, path=problem.path, seen=before.seen + 1, missed=0, latest=problem.count
    )
    incident.spread = before.spread + 1 if len(problem.queues) > before.queues else 0
    if problem.state is CheckState.DEAD_LETTERS:
        incident.count = min(incident.count, problem.count)  # some were requeued or dropped
        if problem.count <= before.latest:
            incident.quiet += 1
        elif before.quiet < CHECKS_PER_HOUR:
            incident.quiet = 0
        else:
            incident.latest = before.latest  # the growth stays new until it has been reported
    return incident


def _seen_as_outage(problem: Problem, known: Mapping[str, Incident]) -> int:
    """Returns how many preceding checks have found an often failing queue as failing, without an alert. If nearly all
    attempts fail, the two states alternate, and neither would be confirmed alone."""
    if problem.state is not CheckState.OFTEN_FAILING or problem.quiet > STILL_FAILING:
        return 0
    outage = known.get(structs.replace(problem, state=CheckState.FAILING).key)
    return 0 if outage is None or outage.told else outage.seen


def _alert(incident: Incident, problem: Problem) -> Alert | None:
    found = dict.fromkeys(filter(None, (problem.error, *problem.errors)))
    errors = [each for each in found if each not in incident.errors][: max(0, MAX_ERRORS - len(incident.errors))]
    if not incident.told:
        confirmed = incident.undelivered or incident.seen >= CONFIRM_SOONER.get(problem.state, CHECKS_TO_CONFIRM)
        return Alert(problem, AlertReason.NEW, errors) if confirmed else None
    reasons = (
        (AlertReason.NEW_ERROR, bool(errors)),
        (
            AlertReason.GROWN,
            problem.state is not CheckState.RETRYING and problem.count >= GROWTH * max(incident.count, 1),
        ),
        (AlertReason.CRITICAL, problem.level is Level.CRITICAL and not incident.critical),
        (AlertReason.MORE, problem.count > incident.latest and incident.quiet >= CHECKS_PER_HOUR),
        (AlertReason.MORE_QUEUES, incident.spread >= CHECKS_TO_CONFIRM),
    )
    return next((Alert(problem, reason, errors) for reason, applies in reasons if applies), None)


def _is_recovering(problem: Problem, known: Mapping[str, Incident]) -> bool:
    """Returns whether the share of failures is high only because of an outage that was already reported."""
    outages = CheckState.FAILING, CheckState.SCHEDULE_BROKEN
    return problem.quiet > STILL_FAILING and any(
        each.subject == problem.subject and each.state in outages and (each.told or each.returns)
        for each in known.values()
    )


def _hides(problem: Problem, incident: Incident) -> bool:
    """Returns whether a check could not have found the incident, because of this problem."""
    if problem.state is CheckState.CANNOT_CHECK:
        return problem.subject not in FOUND_IN or incident.state in FOUND_IN[problem.subject]
    if problem.state in BROKER_OUTAGE_STATES:
        return incident.state not in BROKER_OUTAGE_STATES
    if problem.state is CheckState.NO_DATABASE:
        return incident.state in (*_OF_OUTBOXES, CheckState.OPEN_TRANSACTION)
    if problem.subject == ALL_CONSUMERS:
        return incident.state not in (*BROKER_OUTAGE_STATES, *_OF_OUTBOXES, CheckState.DEAD_LETTERS)
    if incident.subject in problem.queues:
        if incident.state == problem.state or (incident.state in BACKLOGS and problem.state in BACKLOGS):
            return True  # The queue's problem is part of this one now.
    elif problem.subject != incident.subject and not (problem.queues and incident.queues):
        return False
    if incident.state == CheckState.DEAD_LETTERS:
        return problem.state is CheckState.NO_FIGURES
    if problem.state in (CheckState.FAILING, CheckState.SCHEDULE_BROKEN):
        return incident.state in (*_OF_ATTEMPTS, *BACKLOGS, CheckState.STUCK, CheckState.SLOW)
    if problem.state is CheckState.OFTEN_FAILING:
        return incident.state == CheckState.FAILING and problem.quiet <= STILL_FAILING
    if problem.state is CheckState.LONG_RUNNING:
        return incident.state == CheckState.STUCK
    if problem.state in BACKLOGS:
        return incident.state == CheckState.SLOW
    return problem.state in NOT_WORKING
