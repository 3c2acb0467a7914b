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

from .page import may_see_payloads, record

MAX_KEYS: Final = 20

_ACTIONS: Final[dict[str, dict[Setting, object]]] = {
    "pause": {Setting.PAUSED: True},
    "resume": {Setting.PAUSED: None},
}


def limits_context(request: HttpRequest, broker: Broker, queue: str) -> dict[str, Any] | None:
    """Returns what the templates show, or None if the queue has no limits that can be changed."""
    if broker.controls is None:
        return None
    found = limits.read_limits(broker.controls, queue, MAX_KEYS)
    if found.declared_total is None and not found.keys and not found.has_unused:
        return None
    shows_keys = may_see_payloads(request.user, queue)
    keys = []
    for key in found.keys:
        row = _cells(found.declared_per_key, key)
        row |= {"paused_at": key.paused_at, "held_for": key.held_for, "unused": ", ".join(key.unused)}
        if shows_keys:
            row |= {"key": safe(key.key), "listed_key": key.key.encode().hex()}  # A browser changes line breaks.
        keys.append(row)
    return {
        "total": found.declared_total and _cells(found.declared_total, found.changed_total),
        "per_key": found.declared_per_key and _cells(found.declared_per_key, LimitValues()),
        "key_name": found.key_fields or "key",
        "key_rows": keys,
        "has_closed_keys": any(key.paused_at or key.held_for for key in found.keys),
        "has_more_keys": found.has_more_keys,
        "has_unused": found.has_unused,
    }


def change_limits(request: HttpRequest, broker: Broker, queue: str) -> None:
    """Does what the button ``limits`` of a form says. Raises PostroomError and PermissionDenied."""
    form, store = request.POST, limits.require_controls(broker, queue)
    if ("key" in form or "listed_key" in form) and not may_see_payloads(request.user, queue):
        raise PermissionDenied
    key = None
    if "key" in form:
        key = limits.find_key(store, queue, form.get("key", ""))
    elif "listed_key" in form:
        try:
            key = bytes.fromhex(form.get("listed_key", "")).decode()
        except ValueError:
            raise PostroomError("the form's key is damaged; reload the page") from None
    action = form.get("limits", "")
    if action == "remove_unused":
        changes = [limits.remove_unused(store, queue)]
    else:
        values = limits.parse_values({name: form.get(name, "").strip() or None for name in form})
        changes = limits.change_limits(store, queue, key, values | _ACTIONS.get(action, {}))
    for change in changes:
        record(request, change.action, queue, change.what, key=key or "")


def _cells(declared: LimitValues | None, changed: LimitValues) -> dict[str, Any]:
    declared = declared or LimitValues()
    return {
        "limit": describe_limit(declared.limit, changed.limit),
        "rate": describe_limit(declared.rate, changed.rate),
    }
