"""Builds the rows and sentences that the dashboard shows for problems and queues."""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any, Final
from urllib.parse import quote

from django.apps import apps
from django.conf import settings
from django.urls import reverse
from django.utils.html import format_html_join
from msgspec import Struct, structs

from postroom.base.formatting import UNKNOWN, count, counted, span
from postroom.base.policy.checks import CheckState
from postroom.base.problem import Problem
from postroom.cli.verbs import by_manage
from postroom.extend import settings as current_settings
from postroom.operate.health import AttemptCounts, ListedQueue, MetricsReader

from .chart import short_span, sparkline
from .page import may_see_payloads, shown
from .releases import slower_since
from .remedies import needs_command, remedies
from .watch import Snapshot

OF_A_KIND: Final = 4
"""How many problems of one kind are shown at first, so that many similar ones never hide a different one."""
MAX_MORE: Final = 50
MAX_ERRORS: Final = 3
BUSY_RATE: Final = 0.1
"""The events per second from which a queue or a consumer counts as working, also between two events."""

_CELL: Final = '<td class="number {3}" data-name="{0}"><a href="{2}">{1}</a></td>'
"""A ``Number`` in a queue's row. A template would take several times as long for a page's 900 cells."""


class Number(Struct, frozen=True):
    """A number with its name, and the address of the page that lists what it counts. ``level`` is a CSS class."""

    name: str
    text: str
    address: str
    level: str = ""


class Links:
    """The addresses that numbers link to. A page has hundreds of them, so each view is reversed only once."""

    def __init__(self) -> None:
        self._views = {name: reverse(f"postroom:{name}") for name in ("search", "finished", "dead", "consumers")}

    def to(self, view: str, **query: str) -> str:
        given = "&".join(f"{name}={quote(value, safe='')}" for name, value in query.items() if value)
        return f"{self._views[view]}?{given}" if given else self._views[view]


def verdict(snapshot: Snapshot) -> str:
    """Sums up all queues in a sentence. It has no fast-changing numbers, because screen readers read each change."""
    if snapshot.away:
        return "The broker cannot be used."
    if not snapshot.problems:
        queues = len(snapshot.listing.queues)
        fine = "; ".join(filter(None, (f"No problems in {counted(queues, 'queue')}", snapshot.not_checked)))
        return f"{fine}." if queues else "There are no queues yet."
    consumers = sum(state.figures.consumers for state in snapshot.listing.queues if state.figures)
    if snapshot.problems[0].state in (CheckState.NO_CONSUMERS, CheckState.NO_QUEUE) and not consumers:
        return "No consumer is connected, so all events wait."
    return counted(len(snapshot.problems), "problem")


def problem_list(problems: Sequence[Problem], user: Any) -> dict[str, Any]:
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
        "problems": [_problem_row(each, user) for each in first],
        "more_problems": [_problem_row(each, user) for each in more[:MAX_MORE]],
        "more_count": len(more),
    }


def worst_by_queue(problems: Sequence[Problem]) -> dict[str, Problem]:
    return {problem.queue: problem for problem in reversed(problems)}


def queue_row(state: ListedQueue, problem: Problem | None, history: MetricsReader, links: Links) -> dict[str, Any]:
    """Returns a queue's row. ``problem`` is its worst one."""
    figures, queue = state.figures, state.queue
    if problem is not None:
        level, status = problem.level.name.lower(), _label(problem)
    elif state.error is not None:
        level, status = "unknown", "not known"
    elif figures is None:
        level, status = "neutral", "not used yet"
    elif figures.paused:
        level, status = "warning", "paused"
    elif figures.ready and not figures.consumers and not figures.in_hand:
        level, status = "neutral", "waiting"
    else:
        busy = figures.ready or figures.in_hand or state.put_off or (figures.rate or 0.0) >= BUSY_RATE
        level, status = ("ok", "working") if busy else ("neutral", "idle")
    steps = history.last_hour(queue)
    ready = links.to("search", queue=queue, state="ready")
    oldest = figures.oldest if figures and figures.ready else None
    clear = state.clear if figures and (figures.ready or state.put_off) else None
    now = event_numbers([state], queue, links)
    now += [_number("Oldest", span(oldest), ready), _number("To clear", span(clear), ready)]
    hour = hour_numbers(AttemptCounts.total(steps) if history.wait(0) else None, queue, links)
    return {
        "name": queue,
        "address": reverse("postroom:queue", args=[queue]),
        "level": level,
        "status": status,
        "now": now,
        "hour": hour,
        "cells": format_html_join("", _CELL, map(structs.astuple, now + hour)),
        "chart": sparkline(steps),
        "slower": slower_since(history, queue),
        "postponed": counted(state.put_off, "postponed event") if state.put_off else "",
        "waiting_flows": counted(state.waiting_flows, "waiting flow") if state.waiting_flows else "",
    }


def event_numbers(states: Sequence[ListedQueue], queue: str, links: Links) -> list[Number]:
    """Returns how many events these queues have in each state. A sum is unknown if one of its parts is."""
    figures = [None if state.error else state.figures_or_empty for state in states]

    def total(field: str) -> str:
        return count(_sum(getattr(each, field, None) for each in figures))

    return [
        _number("Ready", total("ready"), links.to("search", queue=queue, state="ready")),
        _number("In hand", total("in_hand"), links.to("search", queue=queue, state="running")),
        _number("Delayed", total("delayed"), links.to("search", queue=queue, state="delayed")),
        _number("Dead", total("dead"), links.to("dead", queue=queue), "critical"),
    ]


def hour_numbers(hour: AttemptCounts | None, queue: str, links: Links) -> list[Number]:
    """Returns the numbers of the last hour. ``hour`` is None while the metrics are not read."""
    attempts = links.to("finished", queue=queue)
    good, bad, mean = (
        (None, None, None) if hour is None else (hour.finished, hour.failed_or_buried, hour.mean_duration)
    )
    return [
        _number("Finished", count(good), attempts),
        _number("Failed", count(bad), links.to("finished", queue=queue, outcome="failed")),
        _number("Duration", short_span(mean), attempts),
    ]


def _problem_row(problem: Problem, user: Any) -> dict[str, Any]:
    """Returns a problem's row. Its private details and the messages of its errors need the permission to see
    payloads, because a message may quote a payload in words that are not masked."""
    errors = problem.errors or ([problem.error] if problem.error else [])
    payloads = bool(problem.private or errors) and may_see_payloads(user, problem.queue)
    offered = remedies(problem, user)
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


def _number(name: str, text: str, address: str, level: str = "") -> Number:
    return Number(name, text, address, "none" if text in ("0", UNKNOWN) else level)


def _sum(numbers: Iterable[int | None]) -> int | None:
    known = list(numbers)
    return None if None in known else sum(filter(None, known))


def _label(problem: Problem) -> str:
    """Returns a short label for the problem, such as ``no consumers``."""
    backlog = problem.state in (CheckState.BACKLOG_BURST, CheckState.BACKLOG_STEADY)
    return "backlog" if backlog else problem.state.replace("-", " ")


def _as_typed(command: str) -> str:
    """Returns a command as the user must type it: with ``manage.py`` in a Django project, and otherwise with
    ``--app`` if an application is named."""
    if settings.SETTINGS_MODULE and apps.is_installed("postroom.django"):
        return by_manage(command)
    app = current_settings().app
    return f"{command} --app {app}" if app and command.startswith("postroom ") else command
