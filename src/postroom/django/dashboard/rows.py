"""Builds the rows and sentences that the dashboard shows for problems and queues."""

from collections import ChainMap, Counter
from collections.abc import Iterable, Sequence
from typing import Any, Final

from django.apps import apps
from django.conf import settings
from django.urls import reverse
from django.utils.html import format_html_join
from msgspec import structs

from postroom.base.bottlenecks import describe_bottleneck
from postroom.base.formatting import format_count, format_duration, pluralize
from postroom.base.policy.checks import CheckState
from postroom.base.problem import Problem
from postroom.cli.verbs import by_manage
from postroom.extend import settings as current_settings
from postroom.operate.health.metrics import MetricsReader
from postroom.operate.health.queue_summary import QueueSummary

from .chart import sparkline
from .groups import QueueGroup, activity_of
from .numbers import Links, event_numbers, hour_numbers, number
from .page import may_see_payloads, shown
from .releases import slower_since
from .remedies import needs_command, remedies
from .watch import Snapshot

OF_A_KIND: Final = 4
"""How many problems of one kind are shown at first, so that many similar ones never hide a different one."""
MAX_MORE: Final = 50
MAX_ERRORS: Final = 3
BUSY_RATE: Final = 0.1
"""The events per second from which a queue or a consumer counts as active, also between two events."""

_CELL: Final = '<td class="number {3}" data-name="{0}"><a href="{2}">{1}</a></td>'
"""A ``Number`` in a queue's row. A template would take several times as long for a page's 1,100 cells."""


def verdict(snapshot: Snapshot) -> str:
    """Sums up all queues in a sentence. It has no fast-changing numbers, because screen readers read each change."""
    if snapshot.away:
        return "The broker cannot be used."
    if not snapshot.problems:
        queues = len(snapshot.listing.queues)
        fine = "; ".join(filter(None, (f"No problems in {pluralize(queues, 'queue')}", snapshot.not_checked)))
        return f"{fine}." if queues else "There are no queues yet."
    consumers = sum(state.figures.consumers for state in snapshot.listing.queues if state.figures)
    if snapshot.problems[0].state in (CheckState.NO_CONSUMERS, CheckState.NO_QUEUE) and not consumers:
        return "No worker is connected, so all jobs wait."
    return pluralize(len(snapshot.problems), "problem")


def problem_list(problems: Sequence[Problem], snapshot: Snapshot, user: Any) -> dict[str, Any]:
    """Returns the template context of a list of problems, as this user may see them. The first ``OF_A_KIND`` of each
    state are in ``problems``, and up to ``MAX_MORE`` others in ``more_problems``."""
    seen: Counter[CheckState] = Counter()
    first: list[Problem] = []
    more: list[Problem] = []
    for problem in problems:
        seen[problem.state] += 1
        (first if seen[problem.state] <= OF_A_KIND else more).append(problem)
    return {
        "level": problems[0].level.name.lower() if problems else "ok",
        "problems": [_problem_row(each, snapshot, user) for each in first],
        "more_problems": [_problem_row(each, snapshot, user) for each in more[:MAX_MORE]],
        "more_count": len(more),
    }


def worst_by_group(problems: Sequence[Problem], groups: Iterable[QueueGroup]) -> dict[str, Problem]:
    """Returns the worst problem of each group that has one, by the group's name."""
    names = {queue: group.name for group in groups for queue in group.queues}
    return {names[problem.queue]: problem for problem in reversed(problems) if problem.queue in names}


def queue_row(
    group: QueueGroup,
    problem: Problem | None,
    snapshot: Snapshot,
    history: MetricsReader,
    links: Links,
    sleeping: bool,
) -> dict[str, Any]:
    """Returns the row of a queue or a flow. ``problem`` is its worst one. ``sleeping``: whether the row has the
    number of sleeping flows."""
    queue = group.name
    summaries = [snapshot.summaries[name] for name in group.queues]
    own_summary = snapshot.summaries[queue]
    level, status = _status(group) if problem is None else (problem.level.name.lower(), _label(problem))
    activity = activity_of(group, history.last_hour)
    oldest_age = max((summary.oldest_age for summary in summaries if summary.oldest_age is not None), default=None)
    backlog_reports = []
    for part, summary in zip(group.parts, summaries, strict=True):
        if summary.has_backlog:
            backlog_reports.extend(part.reports)
    now = event_numbers(group, snapshot, links, with_sleeping=sleeping)
    ready_url = now[0].address
    now.append(number("Workers", format_count(own_summary.workers), links.to("consumers", queue=queue)))
    now.append(number("Oldest", format_duration(oldest_age), ready_url))
    hour = hour_numbers(activity if history.has_last_hour else None, queue, links)
    postponed = sum(summary.postponed for summary in summaries)
    return {
        "name": queue,
        "is_flow": group.is_flow,
        "address": reverse("postroom:queue", args=[queue]),
        "level": level,
        "status": status,
        "now": now,
        "hour": hour,
        "cells": format_html_join("", _CELL, map(structs.astuple, now + hour)),
        "chart": sparkline(activity),
        "slower": slower_since(history, queue),
        "clear": _format_time_to_clear(summaries),
        "held_back": describe_bottleneck(backlog_reports),
        "dropped": sum(each.dropped for each in activity.intervals),
        "prefetched": sum(summary.prefetched for summary in summaries),
        "postponed": pluralize(postponed, "postponed job") if postponed else "",
        "waiting_flows": pluralize(own_summary.waiting_flows, "waiting flow") if own_summary.waiting_flows else "",
    }


def _format_time_to_clear(summaries: Sequence[QueueSummary]) -> str:
    """Returns the rounded estimate of when all these queues are empty. There is none while a backlog is paused."""
    backlogs = [summary for summary in summaries if summary.has_backlog]
    seconds = max((backlog.time_to_clear or 0.0 for backlog in backlogs), default=0.0)
    if seconds < 1 or any(backlog.is_paused for backlog in backlogs):
        return ""
    minutes = seconds / 60
    if minutes >= 2:
        seconds = round(minutes, 0) * 60
    return format_duration(seconds)


def _status(group: QueueGroup) -> tuple[str, str]:
    """Returns the CSS class and the label of a group that has no problem."""
    figures = [part.figures for part in group.parts if part.figures]
    if any(part.error is not None for part in group.parts):
        return "unknown", "not known"
    if not figures:
        return "neutral", "not used yet"
    if any(each.paused for each in figures):
        return "warning", "paused"
    if held_for := max(part.held_for for part in group.parts):
        return "warning", f"held for {format_duration(held_for)}"
    if any(each.ready and not each.consumers for each in figures):
        return "warning", "no workers"
    if not any(each.consumers for each in figures):
        return "neutral", "no workers"
    is_busy = any(each.ready or each.in_hand or (each.rate or 0.0) >= BUSY_RATE for each in figures)
    return ("running", "active") if is_busy or any(part.put_off for part in group.parts) else ("neutral", "idle")


def _problem_row(problem: Problem, snapshot: Snapshot, user: Any) -> dict[str, Any]:
    """Returns a problem's row. Its private details and the messages of its errors need the permission to see
    payloads, because a message may quote a payload in words that are not masked."""
    errors = problem.errors or ([problem.error] if problem.error else [])
    queues = problem.queues or [problem.queue]
    payloads = bool(problem.private or errors) and all(may_see_payloads(user, queue) for queue in queues)
    if payloads:
        examples = ChainMap(*(snapshot.error_examples.get(queue, {}) for queue in queues))
        errors = [examples.get(error, error) for error in errors]
    offered = remedies(problem, snapshot, user)
    return {
        "problem": problem,
        "level": problem.level.name.lower(),
        "label": _label(problem),
        "what": "; ".join(filter(None, (problem.what, problem.private if payloads else ""))),
        "errors": list(dict.fromkeys(shown(each, payloads) for each in errors[:MAX_ERRORS])),
        "more_errors": len(errors) > MAX_ERRORS,
        "address": reverse("postroom:queues") + problem.path if problem.path else "",
        "remedies": offered,
        "command": _as_typed(problem.remedy) if needs_command(problem, offered) else "",
    }


_LABELS = {
    CheckState.BACKLOG_BURST: "backlog",
    CheckState.BACKLOG_STEADY: "backlog",
    CheckState.NO_CONSUMERS: "no workers",
    CheckState.NOT_CONSUMING: "cannot run jobs",
}


def _label(problem: Problem) -> str:
    """Returns a short label for the problem, such as ``no workers``."""
    return _LABELS.get(problem.state, problem.state.replace("-", " "))


def _as_typed(command: str) -> str:
    """Returns a command as the user must type it: with ``manage.py`` in a Django project, and otherwise with
    ``--app`` if an application is named."""
    if settings.SETTINGS_MODULE and apps.is_installed("postroom.django"):
        return by_manage(command)
    app = current_settings().app
    return f"{command} --app {app}" if app and command.startswith("postroom ") else command
