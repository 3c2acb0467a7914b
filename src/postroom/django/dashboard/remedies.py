"""The buttons and links with which a user deals with a problem."""

from typing import Any

from django.urls import reverse
from msgspec import Struct

from postroom.base.policy.checks import CheckState
from postroom.base.problem import Problem
from postroom.base.state_table import AUDIT, DEAD, FAILURES, QUEUE_WORKERS, STATES, WORKERS
from postroom.extend import owning_queue
from postroom.operate.health.check_texts import RESUME_ALL_REMEDY

from .monitor import Snapshot, get_monitor
from .page import may_change


class Remedy(Struct, frozen=True):
    """A link, or a button that posts the field ``post`` to the address."""

    label: str
    address: str
    post: str = ""


def find_remedies(problem: Problem, snapshot: Snapshot, user: Any) -> list[Remedy]:
    """Returns what the dashboard offers this user for a problem. That is nothing if only the server can solve it."""
    page = STATES[problem.state].page
    queue = problem.queue
    if problem.remedy == RESUME_ALL_REMEDY:
        return [Remedy("Show the pause", reverse("postroom:pause_all"))]
    if page is None or not page.path(queue):
        return []
    remedies = [Remedy(page.label, reverse("postroom:queues") + page.path(queue))]
    if page not in (DEAD, FAILURES, AUDIT) or not may_change(user, queue):
        return remedies
    retry = reverse("postroom:action", args=["retry"], query={"queue": queue})
    if page is AUDIT:
        if not get_monitor().get_pause_of_all():  # The button would start no job, and be taken for "Resume all".
            remedies.append(Remedy("Resume", reverse("postroom:queue", args=[queue]), post="resume"))
    elif page is DEAD:
        remedies.append(Remedy("Requeue all …", f"{retry}&state=dead"))
    elif not _has_nothing_to_retry(queue, snapshot):
        remedies.append(Remedy("Retry all …", retry))
    return remedies


def needs_command(problem: Problem, remedies: list[Remedy]) -> bool:
    """Returns whether the problem's command does more than the offered remedies, such as to start a consumer."""
    page = STATES[problem.state].page
    return not remedies or page in (WORKERS, QUEUE_WORKERS) or problem.state is CheckState.STARTING


def _has_nothing_to_retry(queue: str, snapshot: Snapshot) -> bool:
    """Returns whether a queue is known to have no retrying or dead events, as when a flow catches its failures."""
    for name, summary in snapshot.summaries.items():
        if not name.startswith(queue) or queue not in (name, owning_queue(name)):
            continue
        if summary.retrying != 0 or summary.is_sample or summary.dead:
            return False
    return True
