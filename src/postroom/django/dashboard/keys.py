"""The busiest keys of a queue, and why each waits."""

from collections.abc import Sequence
from typing import Any, Final

from postroom.base.formatting import format_duration
from postroom.base.policy.report import BusyKey, KeyWait
from postroom.base.text.printable import safe
from postroom.operate.health.listing import ListedQueue

from .page import may_see_payloads

_REASONS: Final[dict[str, str]] = {
    KeyWait.TURN: "its turn",
    KeyWait.ORDER: "an earlier job of this key",
    KeyWait.LIMIT: "the limit of this key",
    KeyWait.RATE: "the rate of this key",
    KeyWait.QUEUE_LIMIT: "the queue's limit",
    KeyWait.QUEUE_RATE: "the queue's rate",
    KeyWait.RETRY: "a retry or a delay",
    KeyWait.DEBOUNCE: "its debounce",
    KeyWait.PAUSE: "the end of this key's pause",
    KeyWait.HOLD: "the hold that a job of this key has asked for",
}


def key_rows(parts: Sequence[ListedQueue], user: Any) -> list[dict[str, Any]]:
    """Returns the template's rows for a queue, or for the queues of a flow. A key is part of the payload, so it is
    shown only to those who may see payloads."""
    rows = []
    for part in parts:
        backlog = next((report.keys for report in part.reports if report.keys and not report.stopping), None)
        is_paused = part.figures is not None and part.figures.paused
        for key in [] if backlog is None else backlog.busiest:
            name = safe(key.key) if may_see_payloads(user, part.queue) else None
            reason = "the end of the pause" if is_paused else _reason(key)
            if part.held_for and not is_paused:
                reason = f"the queue's hold, for {format_duration(part.held_for)}"
            rows.append({"key": name, "waiting": key.waiting, "held": key.held, "reason": reason})
    return sorted(rows, key=lambda row: -row["waiting"])


def _reason(key: BusyKey) -> str:
    reason = _REASONS.get(key.reason, key.reason)
    return reason if key.seconds is None or key.seconds < 1 else f"{reason}, for {format_duration(key.seconds)}"
