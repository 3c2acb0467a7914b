"""Combines the setting ``keep_details`` with the options of a queue or a job, which win over it."""

from typing import Any, Final

from msgspec import structs

from postroom.base.settings import DetailLevel
from postroom.base.system.annotations import field_hints
from postroom.base.text.advice import DeclaredBy
from postroom.base.wire import headers as h
from postroom.base.wire.flow_queues import QueueRole
from postroom.base.wire.secret import is_secret_type, mentions_secret
from postroom.base.wire.stored_keys import WHOLE_PAYLOAD
from postroom.core.history.details import NO_DETAILS, DetailRule
from postroom.core.runtime.runtime import setting

from .assign import Assignment
from .key_fields import key_field
from .queue import Route

_TASK_APIS: Final = (DeclaredBy.CELERY, DeclaredBy.DJANGO_TASKS)


def detail_rules_of(assignment: Assignment) -> dict[str, DetailRule]:
    """Returns the rule for each job of a shared queue by its name, and that for all other events under "". The result
    is empty if nothing is kept."""
    rules = {name: detail_rule_of(job) for name, job in {"": assignment, **assignment.jobs}.items()}
    return rules if any(rule != NO_DETAILS for rule in rules.values()) else {}


def detail_rule_of(assignment: Assignment) -> DetailRule:
    """Returns the rule for a queue, or for one job of a shared queue."""
    route = assignment.route
    level = _project_level(assignment)
    rule = DetailRule(paths=route.queue.search_by)
    if level is not DetailLevel.NOTHING:
        key_paths, key_headers = _declared_keys(route)
        parameters = [] if assignment.calls is None else assignment.calls.parameters
        rule = DetailRule(
            level,
            paths=(*rule.paths, *key_paths),
            finds_ids=True,
            key_headers={} if assignment.role is QueueRole.STEPS else key_headers,
            parameter=parameters[0].name if len(parameters) == 1 else WHOLE_PAYLOAD,
            has_envelope=assignment.declared_by in _TASK_APIS or assignment.role is QueueRole.STEPS,
            secret_fields=_secret_fields(route.payload),
        )
    if assignment.specification["keep_details"]:
        return structs.replace(rule, level=DetailLevel.ALL, secret_fields=None)
    return rule


def _project_level(assignment: Assignment) -> DetailLevel:
    """Returns the setting's level, or ``NOTHING`` where the setting does not apply."""
    if assignment.specification["keep_details"] is False:
        return DetailLevel.NOTHING
    if assignment.declared_by is DeclaredBy.POSTROOM:  # They carry mail, tokens and visits, and cannot opt out.
        return DetailLevel.NOTHING
    if assignment.jobs:  # A job that only newer code knows may have opted out.
        return DetailLevel.NOTHING
    return DetailLevel(setting("keep_details"))


def _declared_keys(route: Route[Any]) -> tuple[list[str], dict[str, str]]:
    """Returns the fields that a route's keys name, and ``key_headers`` for the keys that are functions."""
    queue = route.queue
    keys = {h.KEY: queue.order, h.FAIR_KEY: queue.fair_by, h.LIMIT_KEY: queue.counted_by}
    keys[h.UNIQUE_KEY] = route.unique_by
    paths = []
    key_headers = {}
    for header, key in keys.items():
        if key is None:
            continue
        source = key.source(route.payload, {})
        if source is None:
            key_headers[header] = key.name if key.name.isidentifier() else "key"
        elif not source.secret_prefix:
            paths += [name for field in source.fields for name in field.names]
    return paths, {} if route.codec.has_secrets else key_headers


def _secret_fields(payload: Any) -> tuple[str, ...]:
    """Returns the names in the JSON of the fields whose types have secrets."""
    if not mentions_secret(payload):
        return ()
    hints = None if is_secret_type(payload) else field_hints(payload)
    fields = [key_field(payload, name, {}) for name, hint in (hints or {}).items() if mentions_secret(hint)]
    return tuple(name for field in fields for name in field.names) or (WHOLE_PAYLOAD,)
