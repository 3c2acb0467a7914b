"""The limits on a queue's page, and the forms that change them. A key is a part of payloads, so only those who may
see payloads can see or change one."""

from typing import Any, Final

from django.core.exceptions import PermissionDenied
from django.http import HttpRequest

from postroom.base.policy.controls import Setting
from postroom.base.text.printable import safe
from postroom.errors import PostroomError
from postroom.extend import Broker
from postroom.operate import limits
from postroom.operate.limits import LimitValues, describe_limit

from .page import may_see_payloads, record_action

MAX_KEYS: Final = 20

_ACTIONS: Final[dict[str, dict[Setting, object]]] = {
    "pause": {Setting.PAUSED: True},
    "resume": {Setting.PAUSED: None},
}


def build_limits_context(request: HttpRequest, broker: Broker, queue: str) -> dict[str, Any] | None:
    """Returns the template context of a queue's limits, or None if the queue has no limits that can be changed."""
    if broker.controls is None:
        return None
    queue_limits = limits.read_limits(broker.controls, queue, MAX_KEYS)
    if queue_limits.declared_total is None and not queue_limits.keys and not queue_limits.has_unused:
        return None
    shows_keys = may_see_payloads(request.user, queue)
    key_rows = []
    for key in queue_limits.keys:
        row = _format_cells(queue_limits.declared_per_key, key)
        row |= {"paused_at": key.paused_at, "held_for": key.held_for, "unused": ", ".join(key.unused)}
        if shows_keys:
            row |= {"key": safe(key.key), "listed_key": key.key.encode().hex()}  # A browser changes line breaks.
        key_rows.append(row)
    total_cells = per_key_cells = None
    if queue_limits.declared_total:
        total_cells = _format_cells(queue_limits.declared_total, queue_limits.changed_total)
    if queue_limits.declared_per_key:
        per_key_cells = _format_cells(queue_limits.declared_per_key, LimitValues())
    return {
        "total": total_cells,
        "per_key": per_key_cells,
        "key_name": queue_limits.key_fields or "key",
        "key_rows": key_rows,
        "has_closed_keys": any(key.paused_at or key.held_for for key in queue_limits.keys),
        "has_more_keys": queue_limits.has_more_keys,
        "has_unused": queue_limits.has_unused,
    }


def change_limits(request: HttpRequest, broker: Broker, queue: str) -> None:
    """Applies a posted form that changes limits, pauses or resumes a key, or removes unused settings.

    Raises PostroomError if a value is invalid, and PermissionDenied if the user may not see keys.
    """
    form = request.POST
    store = limits.require_controls(broker, queue)
    if ("key" in form or "listed_key" in form) and not may_see_payloads(request.user, queue):
        raise PermissionDenied
    key = None
    if "key" in form:
        key = limits.find_key(store, queue, form.get("key", ""))
    elif "listed_key" in form:
        try:
            key = bytes.fromhex(form.get("listed_key", "")).decode()
        except ValueError:
            raise PostroomError("the key in the form is invalid, so reload the page") from None
    action = form.get("limits", "")
    if action == "remove_unused":
        changes = [limits.remove_unused(store, queue)]
    else:
        values = limits.parse_values({name: form.get(name, "").strip() or None for name in form})
        changes = limits.change_limits(store, queue, key, values | _ACTIONS.get(action, {}))
    for change in changes:
        record_action(request, change.action, queue, change.what, key=key or "")


def _format_cells(declared_values: LimitValues | None, changed_values: LimitValues) -> dict[str, Any]:
    declared_values = declared_values or LimitValues()
    return {
        "limit": describe_limit(declared_values.limit, changed_values.limit),
        "rate": describe_limit(declared_values.rate, changed_values.rate),
    }
