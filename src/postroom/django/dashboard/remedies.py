"""The buttons and links with which a user deals with a problem."""

from typing import Any, Final

from django.urls import reverse
from msgspec import Struct

from postroom.base.policy.checks import CheckState
from postroom.base.problem import BACKLOGS, Problem
from postroom.extend import owning_queue

from .monitor import Snapshot
from .page import may_change

_RUNNING_JOB_STATES: Final = (CheckState.STUCK, CheckState.STARTING, CheckState.LONG_RUNNING, CheckState.SLOW)
_WORKER_STATES: Final = (
    CheckState.MEMORY_GROWS,
    CheckState.NO_ANSWER,
    CheckState.NO_CONSUMERS,
    CheckState.NO_QUEUE,
    CheckState.NOT_CONSUMING,
    CheckState.NEEDS_NEWER_CODE,
    CheckState.OLD_CODE,
    CheckState.OTHER_PROJECT,
    CheckState.STARTING,
    CheckState.STOPPING,
)


class Remedy(Struct, frozen=True):
    """A link, or a button that posts the field ``post`` to the address."""

    label: str
    address: str
    post: str = ""


def find_remedies(problem: Problem, snapshot: Snapshot, user: Any) -> list[Remedy]:
    """Returns what the dashboard offers this user for a problem. That is nothing if only the server can solve it."""
    state = problem.state
    if state in (CheckState.SCHEDULE_LATE, CheckState.SCHEDULE_BROKEN):
        return [Remedy("Show schedules", reverse("postroom:schedules", fragment="schedules"))]
    if state in _RUNNING_JOB_STATES:  # The link shows all queues, because another queue may occupy the pool
        return [Remedy("Show what is running", reverse("postroom:consumers", fragment="running"))]
    if state in _WORKER_STATES:
        return [Remedy("Show workers", reverse("postroom:consumers"))]
    if not problem.queue:
        return []
    remedies = _find_queue_remedies(state, problem.queue, snapshot)
    if len(remedies) > 1 and not may_change(user, problem.queue):
        return remedies[:1]  # Only the first remedy changes nothing.
    return remedies


def needs_command(problem: Problem, remedies: list[Remedy]) -> bool:
    """Returns whether the problem's command does more than the offered remedies, such as to start a consumer."""
    return not remedies or problem.state in _WORKER_STATES


def _find_queue_remedies(state: CheckState, queue: str, snapshot: Snapshot) -> list[Remedy]:
    """Returns the link to the events that a queue's problem is about, followed by the remedies that change them."""

    def link(label: str, view: str, *arguments: str, **query: str) -> Remedy:
        return Remedy(label, reverse(f"postroom:{view}", args=arguments, query={"queue": queue, **query}))

    if state is CheckState.DEAD_LETTERS:
        return [link("Show them", "dead"), link("Retry all …", "action", "retry", state="dead")]
    if state in (CheckState.FAILING, CheckState.OFTEN_FAILING):
        remedies = [link("Show failures", "search", outcome="failed")]
        if not _has_nothing_to_retry(queue, snapshot):
            remedies.append(link("Retry all …", "action", "retry"))
        return remedies
    if state is CheckState.RETRYING:
        return [link("Show them", "search", state="delayed")]
    if state in (CheckState.PAUSED, CheckState.OLD_PAUSE):
        resume = Remedy("Resume", reverse("postroom:queue", args=[queue]), post="resume")
        return [link("Show who paused it", "audit"), resume]
    if state in (CheckState.OLD_KEY_PAUSE, CheckState.UNUSED_LIMITS):
        return [Remedy("Show limits", reverse("postroom:queue", args=[queue], fragment="limits"))]
    if state in BACKLOGS:
        return [Remedy("Show what waits", reverse("postroom:waiting", args=[queue]))]
    if state is CheckState.FLOWS_WAITING:
        return [Remedy("Show flows", reverse("postroom:flows", args=[queue]))]
    if state is CheckState.CUT_OFF:
        return [link("Show them", "search", outcome="interrupted")]
    if state is CheckState.DROPPED:
        return [link("Show them", "search", outcome="dropped")]
    return []


def _has_nothing_to_retry(queue: str, snapshot: Snapshot) -> bool:
    """Returns whether a queue is known to have no retrying or dead events, as when a flow catches its failures."""
    for name, summary in snapshot.summaries.items():
        if not name.startswith(queue) or queue not in (name, owning_queue(name)):
            continue
        if summary.retrying != 0 or summary.is_sample or summary.dead:
            return False
    return True
