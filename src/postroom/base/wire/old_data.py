"""Reads results, and recognizes tenants' jobs, that only earlier releases have stored."""

import sys
from typing import Any, Final

from . import headers as h
from .message import Headers, Message
from .tenants import split_id, tenant_of
lazy from .codec import BadBody
lazy from .round_trip.expected import ExpectedType
lazy from .values import ValueType

_WORDS_OF_0_7: Final = ("__post_init__ run again:", "name its class in the annotation, and give")
"""Phrases that identify a refusal which release 0.7 has stored."""


def read_refusal_of_0_7(result_type: ValueType, body: bytes, problem: str) -> Any:
    """Returns a result that release 0.7 has refused for a change which is harmless. Raises BadBody for any other."""
    is_of_0_7 = any(words in problem for words in _WORDS_OF_0_7)
    may_be_other_record = "would be read as" in problem and ExpectedType(result_type.declared).has_union_of_records
    if not is_of_0_7 or may_be_other_record:
        raise BadBody(problem)
    value = result_type.decode(body, "")
    if result_type.store(value, sys.maxsize).problem:
        raise BadBody(problem)
    return value


def is_former_job(event: Message, event_id: str, *, has_schemas: bool) -> bool:
    """Returns whether this is the job that a tenant means by ``event_id``, and that release 0.11 has stored under the
    id without the tenant. ``has_schemas`` says whether the application uses django-tenants."""
    former_id, label = split_id(event_id)
    if not label or event.id != former_id or h.is_continuation(event.headers):
        return False
    return may_be_tenants(label, event.headers, has_schemas=has_schemas)


def may_be_tenants(label: str, headers: Headers, *, has_schemas: bool) -> bool:
    """Returns whether a job with these headers may be that of the tenant with this label. Release 0.11 has not sent
    the schema of django-tenants, so its jobs count for every schema, as they did then."""
    tenant = tenant_of(headers)
    if has_schemas and h.TENANT_SCHEMA not in headers:
        return not tenant or tenant.label in label.split("/")
    return tenant.label == label
