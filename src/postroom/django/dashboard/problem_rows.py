"""Builds the rows and sentences that the dashboard shows for problems."""

import re
from collections import ChainMap
from collections.abc import Iterable, Sequence
from itertools import chain
from typing import Any, Final

from django.apps import apps
from django.conf import settings
from django.urls import reverse

from postroom.base.formatting import pluralize
from postroom.base.policy.checks import CheckState
from postroom.base.policy.error_groups import without_bury_prefix
from postroom.base.problem import Problem
from postroom.base.text.shell import shell_command
from postroom.cli.verbs import by_manage, typed
from postroom.extend import owning_queue
from postroom.extend import settings as current_settings
from postroom.operate.health.queue_groups import QueueGroup, group_queues

from .monitor import Snapshot
from .page import format_reason, may_see_payloads
from .remedies import find_remedies, needs_command

MAX_SUBJECTS: Final = 4
"""Of how many queues or other subjects the problems are shown at first."""
MAX_MORE: Final = 50
MAX_ERRORS: Final = 3

_LABELS = {
    CheckState.BACKLOG_BURST: "backlog",
    CheckState.BACKLOG_STEADY: "backlog",
    CheckState.NO_CONSUMERS: "no workers",
    CheckState.NOT_CONSUMING: "cannot run jobs",
}


def format_verdict(snapshot: Snapshot) -> str:
    """Sums up all queues in a sentence. It has no fast-changing numbers, because screen readers read each change."""
    if snapshot.broker_error:
        return "The broker cannot be used."
    if not snapshot.problems:
        if not snapshot.summaries:
            return "There are no queues yet."
        queue_count = len(group_queues(snapshot.listing.queues))
        verdict = f"No problems in {pluralize(queue_count, 'queue')}"
        if snapshot.not_checked:
            verdict += f"; {snapshot.not_checked}"
        return f"{verdict}."
    has_workers = any(summary.workers for summary in snapshot.summaries.values())
    if snapshot.problems[0].state in (CheckState.NO_CONSUMERS, CheckState.NO_QUEUE) and not has_workers:
        return "No worker is connected, so no jobs are running."
    return pluralize(len(snapshot.problems), "problem")


def build_problems_context(problems: Sequence[Problem], snapshot: Snapshot, user: Any) -> dict[str, Any]:
    """Returns the template context of a list of problems, as this user may see them. The problems of a queue or a
    flow follow each other. Those of the first ``MAX_SUBJECTS`` are in ``problems``, and up to ``MAX_MORE`` others in
    ``more_problems``."""
    problems_by_subject: dict[str, list[Problem]] = {}
    for problem in problems:  # The worst come first.
        problems_by_subject.setdefault(owning_queue(problem.subject), []).append(problem)
    groups = list(problems_by_subject.values())
    first_problems = list(chain.from_iterable(groups[:MAX_SUBJECTS]))
    more_problems = list(chain.from_iterable(groups[MAX_SUBJECTS:]))
    return {
        "level": problems[0].level.name.lower() if problems else "ok",
        "problems": [_build_problem_row(problem, snapshot, user) for problem in first_problems],
        "more_problems": [_build_problem_row(problem, snapshot, user) for problem in more_problems[:MAX_MORE]],
        "more_count": len(more_problems),
        "more_labels": list(dict.fromkeys(map(get_problem_label, more_problems))),
    }


def find_worst_problems(problems: Sequence[Problem], groups: Iterable[QueueGroup]) -> dict[str, Problem]:
    """Returns the worst problem of each group that has one, by the group's name."""
    group_names: dict[str, str] = {}
    for group in groups:
        group_names |= dict.fromkeys(group.queues, group.name)
    worst_problems: dict[str, Problem] = {}
    for problem in problems:  # The worst come first.
        if problem.queue in group_names:
            worst_problems.setdefault(group_names[problem.queue], problem)
    return worst_problems


def _build_problem_row(problem: Problem, snapshot: Snapshot, user: Any) -> dict[str, Any]:
    """Returns a problem's row. Its private details and the messages of its errors need the permission to see
    payloads, because a message may quote a payload in words that are not masked."""
    errors = list(problem.errors)
    if not errors and problem.error:
        errors = [problem.error]
    queues = problem.queues or [problem.queue]
    has_private_details = bool(problem.private or errors)
    with_payload = has_private_details and all(may_see_payloads(user, queue) for queue in queues)
    if with_payload:
        examples = ChainMap(*(snapshot.error_examples.get(queue, {}) for queue in queues))
        errors = [without_bury_prefix(examples.get(error, error)) for error in errors]
    description = typed(problem.description(with_payload))
    headline, *explanation = re.split(r"(?<=\.) (?=[A-Z\d])", description)
    group = owning_queue(problem.subject)
    address = reverse("postroom:queues") + problem.path if problem.path else ""
    group_address = address
    if problem.subject == problem.queue:
        group_address = reverse("postroom:queue", args=[group])
    remedies = find_remedies(problem, snapshot, user)
    return {
        "problem": problem,
        "level": problem.level.name.lower(),
        "label": get_problem_label(problem),
        "group": group,
        "group_address": group_address,
        "headline": headline,
        "description": " ".join(explanation),
        "errors": list(
            dict.fromkeys(format_reason(error, with_payload=with_payload) for error in errors[:MAX_ERRORS])
        ),
        "more_errors": len(errors) > MAX_ERRORS,
        "address": address,
        "remedies": remedies,
        "command": _adapt_command(problem.remedy) if needs_command(problem, remedies) else "",
    }


def get_problem_label(problem: Problem) -> str:
    """Returns a short label for the problem, such as ``no workers``."""
    return _LABELS.get(problem.state, problem.state.replace("-", " "))


def _adapt_command(command: str) -> str:
    """Returns a command as the user must type it: with ``manage.py`` in a Django project, and otherwise with
    ``--app`` if an application is named."""
    if settings.SETTINGS_MODULE and apps.is_installed("postroom.django"):
        return by_manage(command)
    app = current_settings().app
    if app and command.startswith("postroom "):
        return f"{command} {shell_command(t'--app {app}')}"
    return command
