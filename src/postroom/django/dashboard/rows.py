"""Builds the rows and sentences that the dashboard shows for queues and consumers."""

from collections import defaultdict
from collections.abc import Callable
from textwrap import dedent
from typing import Any, Final

from django.apps import apps
from django.conf import settings
from msgspec import structs

from postroom.cli.verbs import by_manage
from postroom.operate.formatting import UNKNOWN, count, counted, progress, span
from postroom.operate.history import History
from postroom.operate.listing import ListedQueue
from postroom.operate.run_checks import ALL_CONSUMERS, Status
from postroom.policy.checks import CheckState, long_after
from postroom.policy.report import Running, WorkerReport
from postroom.printable import safe_lines
from postroom.runtime.runtime import settings as current_settings

from .chart import chart
from .watch import Snapshot

COLUMNS: Final = ("Ready", "In hand", "Delayed", "Dead", "Oldest", "To clear")


def verdict(snapshot: Snapshot) -> str:
    """Sums up all queues in a sentence. It has no fast-changing numbers, because screen readers read each change."""
    if snapshot.away:
        return "The broker cannot be used."
    if not snapshot.problems:
        queues = len(snapshot.listing.queues)
        return f"No problems in {counted(queues, 'queue')}." if queues else "There are no queues yet."
    worst, *others = snapshot.problems
    consumers = sum(state.figures.consumers for state in snapshot.listing.queues if state.figures)
    if worst.state in (CheckState.NO_CONSUMERS, CheckState.NO_QUEUE) and not consumers:
        return "No consumer is connected, so all events wait."
    more = f", and {counted(len(others), 'more problem')}" if others else ""
    if worst.queue == ALL_CONSUMERS:
        return f"The consumers cannot be asked{more}."
    return f"{worst.queue}: {words(worst)}{more}."


def words(status: Status) -> str:
    """Returns a short label for the status, such as ``no consumers``."""
    backlog = status.state in (CheckState.BACKLOG_BURST, CheckState.BACKLOG_STEADY)
    return "backlog" if backlog else status.state.replace("-", " ")


def foremost(states: list[ListedQueue], problems: list[Status], most: int) -> list[ListedQueue]:
    """Returns up to ``most`` queues, sorted by name. Prefers queues with problems, then those with most events."""
    if len(states) <= most:
        return states
    sick = {problem.queue for problem in problems}

    def rank(state: ListedQueue) -> tuple[bool, int]:
        return state.queue not in sick, -(state.figures.ready + (state.figures.in_hand or 0) if state.figures else 0)

    return sorted(sorted(states, key=rank)[:most], key=lambda state: state.queue)


def queue_row(state: ListedQueue, problems: list[Status], history: History) -> dict[str, Any]:
    """Returns a queue's row. ``problems``: those of all queues, the worst first. The row's ``level`` is ``ok``,
    ``warning``, ``critical`` or ``unknown``; its ``numbers`` are what ``COLUMNS`` names."""
    figures = state.figures
    problem = next((each for each in problems if each.queue == state.queue), None)
    values = [UNKNOWN] * len(COLUMNS)
    if figures is not None:
        counts = (figures.ready, figures.in_hand, figures.delayed, figures.dead)
        times = (figures.oldest, state.clear if figures.ready else None)
        values = [*map(count, counts), *map(span, times)]
    if problem is not None:
        level, status = problem.level.name.lower(), words(problem)
    elif figures is None:
        level, status = "ok", "not used yet"
    elif figures.paused:
        level, status = "warning", "paused"
    else:
        level, status = "ok", "working" if figures.ready or figures.in_hand else "idle"
    return {
        "name": state.queue,
        "level": level,
        "status": status,
        "numbers": list(zip(COLUMNS, values, strict=True)),
        "chart": chart(history.last_hour(state.queue), 24),
        "waiting_flows": counted(state.waiting_flows, "waiting flow") if state.waiting_flows else "",
    }


def name_rows(queue: str, history: History) -> list[tuple[str, list[str]]]:
    """Returns a row for each name of the queue's events, with its numbers since midnight UTC."""
    rows = []
    for name, its in history.today_by_name().get(queue, {}).items():
        numbers = map(count, (its.consumed, its.failed + its.retried, its.buried, its.dropped))
        rows.append((name, [*numbers, span(its.seconds / its.consumed if its.consumed else None)]))
    return rows


def shown_problems(problems: list[Status]) -> list[Status]:
    """Returns the problems, with commands as they are typed in this project. Outside a Django project there is no
    settings module, and the commands need ``--app``."""
    app = current_settings().app

    def shown(command: str) -> str:
        if settings.SETTINGS_MODULE and apps.is_installed("postroom.django"):
            return by_manage(command)
        return f"{command} --app {app}" if app and command else command

    return [structs.replace(problem, next=shown(problem.next)) for problem in problems]


def consumer_rows(queues: list[ListedQueue], may_see: Callable[[str], bool]) -> list[dict[str, Any]]:
    """Returns a row for each consumer of these queues, with the events that run, the longest first. Consumers with an
    event that runs for too long come first. ``may_see``: whether the user may see the payloads of a queue."""
    by_consumer: defaultdict[str, list[WorkerReport]] = defaultdict(list)
    for state in queues:
        for report in state.reports:
            by_consumer[report.consumer].append(report)
    rows = []
    for name, reports in sorted(by_consumer.items()):
        running = [(each, report) for report in reports for each in report.running]
        running.sort(key=lambda pair: -pair[0].seconds)
        events = [_running_event(each, report, may_see(report.queue)) for each, report in running]
        remarks = {report.problem for report in reports if report.problem}
        if any(report.stopping for report in reports):
            remarks.add("It is stopping.")
        rows.append({"name": name, "running": events, "remark": " ".join(sorted(remarks))})
    return sorted(rows, key=lambda row: not any(each["late"] for each in row["running"]))


def _running_event(its: Running, report: WorkerReport, payloads: bool) -> dict[str, Any]:
    """Describes a running event. Its progress text and stack need the permission to see ``payloads``."""
    reported = its.progress
    if reported is not None and not payloads:
        reported = structs.replace(reported, text="")
    return {
        "queue": report.queue,
        "event": its.event,
        "name": its.name,
        "since": span(its.seconds),
        "limit": "" if its.limit is None else span(its.limit),
        "late": its.seconds > long_after(its.limit, report.mean),
        "progress": progress(reported).removeprefix(UNKNOWN),
        "fraction": reported and reported.fraction,
        "stack": safe_lines(dedent(its.stack).rstrip()) if payloads else "",
    }
