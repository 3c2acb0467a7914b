"""The limits on a queue's page, and the forms that change them. A key is a part of payloads, so only those who may
see payloads can see or change one."""

import time
from collections import defaultdict
from typing import Any, Final

from django.core.exceptions import PermissionDenied
from django.http import HttpRequest

from postroom.base.policy.controls import Setting, new_controls
from postroom.base.text.printable import safe
from postroom.base.text.shell import shell_command
from postroom.errors import PostroomError
from postroom.extend import Broker
from postroom.operate import limits
from postroom.operate.limits import LimitValues, describe_limit
from postroom.operate.pauses import await_key_pause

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
    problems = _find_problems(request, broker, queue)
    return {
        "total": total_cells,
        "per_key": per_key_cells,
        "counts_costs": queue_limits.counts_costs,
        "has_total_cost_rate": bool(queue_limits.declared_total and queue_limits.declared_total.cost_rate),
        "key_name": queue_limits.key_fields or "key",
        "key_rows": key_rows,
        "has_closed_keys": any(key.paused_at or key.held_for for key in queue_limits.keys),
        "has_more_keys": queue_limits.has_more_keys,
        "key_command": shell_command(t"postroom limits {queue_limits.queue} --key KEY"),
        "has_unused": queue_limits.has_unused,
        "problems": defaultdict(str, problems),
        "has_problems": bool(problems),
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
        key = limits.find_key(store, queue, form.get("key", "").strip())
    elif "listed_key" in form:
        try:
            key = bytes.fromhex(form.get("listed_key", "")).decode()
        except ValueError:
            raise PostroomError("the key in the form is invalid, so reload the page") from None
    action = form.get("limits", "")
    if action == "remove_unused":
        changes = [limits.remove_unused(store, queue)]
    else:
        changes = limits.change_limits(store, queue, key, _read_values(request) | _ACTIONS.get(action, {}))
    for change in changes:
        record_action(request, change.action, queue, change.what, key=key or "")
    if action == "pause":
        await_key_pause(broker, queue)


def _read_values(request: HttpRequest) -> dict[Setting, object]:
    return limits.parse_values({name: request.POST.get(name, "").strip().lower() or None for name in request.POST})


def _find_problems(request: HttpRequest, broker: Broker, queue: str) -> dict[str, str]:
    """Returns what is wrong with each field of a posted form, by its name."""
    store = limits.require_controls(broker, queue)
    key = None
    problems = {}
    if "key" in request.POST:
        key = request.POST.get("key", "").strip()
        try:
            limits.find_key(store, queue, key)
        except PostroomError as error:
            problems["key"] = safe(str(error))
    for setting, value in _read_values(request).items():
        try:
            new_controls(queue, limits.find_rules(store, queue), key, {setting: value}, time.time())
        except PostroomError as error:
            problems[setting.value] = safe(str(error))
    return problems


def _format_cells(declared_values: LimitValues | None, changed_values: LimitValues) -> dict[str, Any]:
    declared_values = declared_values or LimitValues()
    return {
        "limit": describe_limit(declared_values.limit, changed_values.limit),
        "rate": describe_limit(declared_values.rate, changed_values.rate),
        "cost_rate": describe_limit(declared_values.cost_rate, changed_values.cost_rate),
    }
