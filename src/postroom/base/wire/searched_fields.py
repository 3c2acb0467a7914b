"""Where ``postroom search`` and ``postroom erase`` look for a value in an event."""

from typing import Final

from postroom.base.text.matching import Value

from . import headers as h
from .message import Headers, Message
from .tenants import Tenant, tenant_of

_SEARCHED_HEADERS: Final = frozenset(
    (h.KEY, h.LIMIT_KEY, h.UNIQUE_BY, h.UNIQUE_KEY, h.FAIR_KEY, h.REASON, h.LAST_ERROR, h.NAME)
)


def in_message(value: Value, message: Message) -> bool:
    """Returns whether an event has the value in its id, payload, name, tenant, keys, errors or own headers."""
    return value.in_json(message.body) or value.in_text(message.id) or in_headers(value, message.headers)


def in_headers(value: Value, headers: Headers) -> bool:
    for name, header in headers.items():
        is_searched = name in _SEARCHED_HEADERS or not name.startswith(h.PREFIX)
        if name == h.TRACEBACK:
            if value.in_traceback(str(header)):
                return True
        elif is_searched and value.in_field(name, str(header)):
            return True
    return h.TENANT_SCHEMA in headers and in_tenant(value, tenant_of(headers))


def in_tenant(value: Value, tenant: Tenant) -> bool:
    """Returns whether a tenant's name or schema has the value. Both count as the field ``tenant``."""
    return bool(tenant) and any(value.in_field(h.TENANT, name) for name in (tenant.name, tenant.schema, str(tenant)))
