"""The busiest keys of a queue, and why each waits."""

from collections.abc import Sequence
from typing import Any, Final

from postroom.base.formatting import describe_duration
from postroom.base.policy.report import BusyKey, KeyWait
from postroom.base.text.printable import safe
from postroom.operate.health.listing import ListedQueue

from .page import may_see_payloads

_REASONS: Final[dict[str, str]] = {
    KeyWait.TURN: "its turn",
    KeyWait.ORDER: "an earlier job of this key",
    KeyWait.LIMIT: "this key's limit",
    KeyWait.RATE: "this key's rate limit",
    KeyWait.QUEUE_LIMIT: "the queue's limit",
    KeyWait.QUEUE_RATE: "the queue's rate limit",
    KeyWait.RETRY: "a retry or a delay",
    KeyWait.DEBOUNCE: "its debounce delay",
    KeyWait.PAUSE: "the end of this key's pause",
    KeyWait.HOLD: "the end of this key's hold",
}


def build_key_rows(parts: Sequence[ListedQueue], user: Any) -> list[dict[str, Any]]:
    """Returns the template's rows for a queue, or for the queues of a flow. A key is part of the payload, so it is
    shown only to those who may see payloads."""
    rows = []
    for part in parts:
        for key in _get_busiest_keys(part):
            name = safe(key.key) if may_see_payloads(user, part.queue) else None
            rows.append({"key": name, "waiting": key.waiting, "held": key.held, "reason": _describe_wait(part, key)})
    return sorted(rows, key=lambda row: -row["waiting"])


def _get_busiest_keys(queue: ListedQueue) -> Sequence[BusyKey]:
    for report in queue.reports:
        if report.keys and not report.stopping:
            return report.keys.busiest
    return []


def _describe_wait(queue: ListedQueue, key: BusyKey) -> str:
    """Says what the next job of a key waits for."""
    if queue.figures_or_empty.paused:
        return "the end of the pause"
    if queue.held_for:
        return f"the end of the queue's hold ({describe_duration(queue.held_for)} left)"
    reason = _REASONS.get(key.reason, key.reason)
    if key.seconds is None or key.seconds < 1:
        return reason
    return f"{reason} ({describe_duration(key.seconds)} left)"
