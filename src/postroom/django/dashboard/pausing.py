"""Pauses and resumes a queue or all queues for the dashboard's forms, and says what has happened."""

import logging

from django.http import HttpRequest

from postroom.base.text.printable import safe
from postroom.django.submissions import show_notice
from postroom.extend import Broker
from postroom.operate import pauses
from postroom.operate.events.audit import Actor

log = logging.getLogger("postroom")


def pause(request: HttpRequest, broker: Broker, name: str, queues: list[str]) -> None:
    """Pauses ``name``, which stands for these queues, and waits until the workers have confirmed that."""
    watch = pauses.PauseWatch(broker, queues)
    actor = _actor(request)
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
    actor = _actor(request)
    kept = pauses.resume(broker, name, queues, actor, request.POST.get("reason", ""))
    log.warning("dashboard: %s has resumed %s", safe(actor.name), pauses.subject(name))
    notice = f"You have resumed {pauses.subject(name)}."
    if kept:
        notice += f" These were paused separately, and stay paused: {', '.join(kept)}."
    show_notice(request, notice)


def _actor(request: HttpRequest) -> Actor:
    return Actor(str(request.user.get_username()), "dashboard")
