"""The first page: the problems, and all queues."""

from typing import Final

from django.http import HttpRequest, HttpResponse
from msgspec import structs

from postroom.base.formatting import count
from postroom.base.policy.checks import SEVERITY
from postroom.operate.health import ALL_QUEUES, AttemptCounts, ListedQueue

from .chart import PERIODS, charts
from .consumers import running_events
from .page import answer, page
from .rows import Links, Number, event_numbers, hour_numbers, problem_list, queue_row, verdict, worst_by_queue
from .watch import Snapshot, watch

MAX_QUEUES: Final = 100
MAX_RUNNING: Final = 5
BACKLOG: Final = 100
"""From this many ready events on, a queue comes before busier ones."""


@page()
def overview(request: HttpRequest) -> HttpResponse:
    snapshot, history, links = watch().snapshot.get(), watch().history, Links()
    wanted = request.GET.get("find", "").strip()
    states = snapshot.listing.queues
    matching = [state for state in _ranked(snapshot) if wanted.casefold() in state.queue.casefold()]
    worst = worst_by_queue(snapshot.problems)
    totals = event_numbers(states, "", links)
    if (delayed := snapshot.listing.delayed_together) is not None:  # RabbitMQ counts them only for all queues
        totals[2] = structs.replace(totals[2], text=count(delayed), level="")
    consumers = len({report.consumer for state in states for report in state.reports})
    known = None if snapshot.listing.silenced else consumers
    context = {
        "live": True,
        "verdict": verdict(snapshot),
        **problem_list(snapshot.problems, request.user),
        "away": snapshot.away,
        "any": bool(states),
        "find": wanted,
        "found": len(matching),
        "now": [*totals, Number("Consumers", count(known), links.to("consumers"))],
        "hour": hour_numbers(
            AttemptCounts.total(history.last_hour(ALL_QUEUES)) if history.wait(0) else None, "", links
        ),
        "queues": [queue_row(each, worst.get(each.queue), history, links) for each in matching[:MAX_QUEUES]],
        "charts": charts(history, ALL_QUEUES, PERIODS.get(request.GET.get("period", ""), PERIODS["hour"])),
        **running_events(states, request.user, MAX_RUNNING),
        "at": snapshot.at,
    }
    return answer(request, "overview", "Queues", context)


def _ranked(snapshot: Snapshot) -> list[ListedQueue]:
    """Sorts the queues: those with problems first, then those with a backlog, then the busiest of the last hour. The
    order does not depend on numbers that change each second, so that rows do not jump."""
    severity = {queue: SEVERITY.index(its.level) for queue, its in worst_by_queue(snapshot.problems).items()}

    def rank(state: ListedQueue) -> tuple[int, bool, int, bool, str]:
        ready = state.figures.ready if state.figures else 0
        attempts = snapshot.attempts.get(state.queue, 0)
        return -severity.get(state.queue, 0), ready < BACKLOG, -attempts, not ready, state.queue

    return sorted(snapshot.listing.queues, key=rank)
