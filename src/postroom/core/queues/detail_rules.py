"""Decides what the history keeps of a job's calls, such as their ids, their arguments and their logs.

The project chooses a level with the setting ``keep_details``. A job's or a queue's own options ``keep_details`` and
``search_by`` win over it. The consumer, which writes the history, does not import the application. So an executor
turns each ``Assignment``, which is a declared handler with its options, into a ``DetailRule`` of plain data.
"""

from typing import Any, Final

from msgspec import structs

from postroom.base.settings import DetailLevel
from postroom.base.system.annotations import field_hints
from postroom.base.text.advice import DeclaredBy
from postroom.base.wire import headers as h
from postroom.base.wire.flow_queues import QueueRole
from postroom.base.wire.secret import is_secret_type, mentions_secret
from postroom.base.wire.stored_keys import WHOLE_PAYLOAD
from postroom.core.history.details import NO_DETAILS, OTHER_EVENTS, DetailRule
from postroom.core.runtime.runtime import setting

from .assign import Assignment
from .key_fields import key_field
from .queue import Route

_TASK_APIS: Final = (DeclaredBy.CELERY, DeclaredBy.DJANGO_TASKS)


def detail_rules_of(assignment: Assignment) -> dict[str, DetailRule]:
    """Returns the rules of a queue: one under the name of each job that shares it, and one under ``OTHER_EVENTS``.
    The result is empty if nothing is kept."""
    rules = {OTHER_EVENTS: detail_rule_of(assignment)}
    for name, job in assignment.jobs.items():
        rules[name] = detail_rule_of(job)
    keeps_anything = any(rule != NO_DETAILS for rule in rules.values())
    return rules if keeps_anything else {}


def detail_rule_of(assignment: Assignment) -> DetailRule:
    """Returns the rule for a queue, or for one job of a shared queue."""
    level = _project_level(assignment)
    if level is DetailLevel.NOTHING:
        rule = DetailRule(paths=assignment.route.queue.search_by)
    else:
        rule = _rule_at_level(assignment, level)
    if assignment.specification["keep_details"]:  # The job's own option keeps each call as it was sent.
        return structs.replace(rule, level=DetailLevel.ALL, secret_fields=None)
    return rule


def _project_level(assignment: Assignment) -> DetailLevel:
    """Returns the setting's level, or ``NOTHING`` where the setting does not apply."""
    has_opted_out = assignment.specification["keep_details"] is False
    if has_opted_out:
        return DetailLevel.NOTHING
    if assignment.declared_by is DeclaredBy.POSTROOM:  # Its own queues carry mail and tokens, and cannot opt out.
        return DetailLevel.NOTHING
    if assignment.jobs:  # A shared queue's other events are jobs that only newer code knows, and may have opted out.
        return DetailLevel.NOTHING
    return DetailLevel(setting("keep_details"))


def _rule_at_level(assignment: Assignment, level: DetailLevel) -> DetailRule:
    """Returns the rule that the setting gives. It makes ids and keys searchable, and masks secrets."""
    route = assignment.route
    runs_flow_steps = assignment.role is QueueRole.STEPS
    key_paths, key_headers = _searchable_keys(route)
    return DetailRule(
        level,
        paths=(*route.queue.search_by, *key_paths),
        finds_ids=True,
        key_headers={} if runs_flow_steps else key_headers,
        parameter=_name_of_single_argument(assignment),
        has_envelope=runs_flow_steps or assignment.declared_by in _TASK_APIS,  # Their payloads have args and kwargs.
        secret_fields=_secret_fields(route.payload),
    )


def _searchable_keys(route: Route[Any]) -> tuple[list[str], dict[str, str]]:
    """Says where the history finds the keys of ``order_by``, ``fair_by``, ``limit_by`` and ``unique_by``.

    Returns the paths of the keys that are fields of the payload. A key that a function computes is only in a header,
    so it also returns these headers, each with the name to search it by. Keys that may show a secret are left out."""
    queue = route.queue
    keys_by_header = {
        h.KEY: queue.order,
        h.FAIR_KEY: queue.fair_by,
        h.LIMIT_KEY: queue.counted_by,
        h.UNIQUE_KEY: route.unique_by,
    }
    paths = []
    names_by_header = {}
    for header, key in keys_by_header.items():
        if key is None:
            continue
        source = key.source(route.payload, {})
        if source is None:  # A function computes the key.
            names_by_header[header] = key.name if key.name.isidentifier() else "key"
        elif not source.secret_prefix:  # None of its fields is a secret.
            paths += [name for field in source.fields for name in field.names]
    if route.codec.has_secrets:  # A function may have used any of them.
        return paths, {}
    return paths, names_by_header


def _name_of_single_argument(assignment: Assignment) -> str:
    """Returns the name to search by if the payload is one bare value: that of the function's only parameter."""
    parameters = [] if assignment.calls is None else assignment.calls.parameters
    return parameters[0].name if len(parameters) == 1 else WHOLE_PAYLOAD


def _secret_fields(payload_type: Any) -> tuple[str, ...]:
    """Returns the JSON names of the fields whose types have secrets. If the secret is in no named field, it returns
    ``WHOLE_PAYLOAD``, so that all is masked."""
    if not mentions_secret(payload_type):
        return ()
    hints = None if is_secret_type(payload_type) else field_hints(payload_type)
    fields = [key_field(payload_type, name, {}) for name, hint in (hints or {}).items() if mentions_secret(hint)]
    return tuple(name for field in fields for name in field.names) or (WHOLE_PAYLOAD,)
