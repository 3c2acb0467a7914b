"""The page that pauses and resumes all queues, and the same actions for the page of one queue."""

from typing import Any, Final

from django.core.exceptions import PermissionDenied
from django.http import HttpRequest, HttpResponse
from django.shortcuts import redirect

from postroom.base.formatting import format_names
from postroom.base.text.printable import safe
from postroom.base.wire.reserved_names import ALL_QUEUES
from postroom.django.submissions import show_notice
from postroom.extend import Broker
from postroom.operate import pauses
from postroom.operate.events.obstacles import describe_missing_workers, find_paused_queues
from postroom.operate.health.listing import ListedQueue
from postroom.operate.queue_names import known_queues

from .consumers import build_running_context
from .monitor import get_monitor
from .page import actor_of, log, may_pause_all, page, render_page

MAX_RUNNING: Final = 50
MAX_NAMED: Final = 10
"""How many of the queues that stay paused fit into a notice."""


@page("POST")
def pause_all(request: HttpRequest) -> HttpResponse:
    """Offers to pause all queues. While they are paused, it shows what still runs, and offers to resume them."""
    monitor = get_monitor()
    broker = monitor.broker
    is_allowed = may_pause_all(request.user, known_queues(broker))
    if request.method == "POST":
        if not is_allowed:
            raise PermissionDenied
        try:
            if "pause" in request.POST:
                pause(request, broker, ALL_QUEUES, [ALL_QUEUES])
            elif "resume" in request.POST:
                resume(request, broker, ALL_QUEUES, [ALL_QUEUES])
        finally:
            monitor.snapshot.forget()
            monitor.pause_of_all.forget()
        return redirect("postroom:pause_all")
    description = pauses.describe_pause_of_all(broker)
    context: dict[str, Any] = {"live": True, "pause_of_all": description, "is_allowed": is_allowed, "activity": None}
    if description:
        activity = pauses.PauseWatch(broker, [ALL_QUEUES]).wait(idle_timeout=0)
        states = [ListedQueue(report.queue, None, reports=[report]) for report in activity.busy]
        context |= {"activity": activity, **build_running_context(states, request.user, MAX_RUNNING)}
        context["missing_workers"] = describe_missing_workers(broker)
    return render_page(request, "pause_all", "All queues are paused" if description else "Pause all queues", context)


def pause(request: HttpRequest, broker: Broker, name: str, queues: list[str]) -> None:
    """Pauses ``name``, which stands for these queues, and waits until the workers have confirmed that."""
    watch = pauses.PauseWatch(broker, queues)
    actor = actor_of(request)
    earlier = pauses.pause(broker, name, queues, actor, request.POST.get("reason", ""))
    if earlier is None:
        log.warning("dashboard: %s has paused %s", safe(actor.name), pauses.subject(name))
        notice = f"You have paused {pauses.subject(name)}."
    else:
        notice = f"Nothing has changed, because this was already paused {pauses.describe_pause(earlier)}"
    doubts = watch.wait().unknown
    if doubts:
        notice += f" But {'; '.join(doubts)}."
    show_notice(request, notice, is_warning=bool(doubts))


def resume(request: HttpRequest, broker: Broker, name: str, queues: list[str]) -> None:
    """Resumes ``name``, which stands for these queues."""
    actor = actor_of(request)
    kept = pauses.resume(broker, name, queues, actor, request.POST.get("reason", ""))
    log.warning("dashboard: %s has resumed %s", safe(actor.name), pauses.subject(name))
    notice = f"You have resumed {pauses.subject(name)}."
    if name == ALL_QUEUES:
        kept = find_paused_queues(broker)
    if kept:
        notice += f" These were paused separately, and stay paused: {format_names(kept, MAX_NAMED)}."
    if broker.is_paused(ALL_QUEUES):
        notice += " No job starts yet, because everything is still paused."
    show_notice(request, notice)
