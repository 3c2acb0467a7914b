"""Tells a consumer where the payloads of a queue have their keys, so that a new option applies to waiting events."""

from collections.abc import Iterator, Mapping
from typing import Any

from msgspec import structs

from postroom.base.policy.key_rules import KeyRules
from postroom.base.wire import headers as h
from postroom.base.wire.stored_keys import KeySource, entry_name
from postroom.brokers.abilities import keeps_lines
from postroom.core.runtime.runtime import settings

from .queue import Queue, Route


def key_rules_of(queue: Queue[Any], routes: Mapping[Route[Any], Mapping[str, Any]]) -> KeyRules | None:
    """Returns a queue's rules, or None if it has none. ``routes`` has the defaults of each route's parameters."""
    unique = {route.job: route.uniqueness for route in routes if route.uniqueness is not None}
    fields: dict[str, str] = {}
    for route, defaults in routes.items():
        fields |= key_sources(route, defaults)
    is_ordered = queue.order is not None
    is_fair = queue.fair_by is not None or (queue.inherits_tenants and keeps_lines(settings().broker))
    rules = KeyRules(
        queue.throttle,
        ordered=is_ordered,
        fair=is_fair,
        priorities=queue.priorities,
        unique=unique,
        fields=fields,
        total=queue.total,
    )
    return None if rules == KeyRules() else rules


def key_sources(route: Route[Any], defaults: Mapping[str, Any]) -> dict[str, str]:
    """Returns the entries of ``KeyRules.fields`` for a route. For a job on a shared queue, these are only the ones in
    which it differs from the queue. ``defaults`` are those of a job's parameters."""
    queue_sources = dict(_sources(route.queue, {})) if route.job else {}
    return {
        entry_name(header, route.job): source.as_text()
        for header, source in _sources(route, defaults)
        if source != queue_sources.get(header)
    }


def _sources(route: Route[Any], defaults: Mapping[str, Any]) -> Iterator[tuple[str, KeySource]]:
    queue = route.queue
    for header, key in ((h.KEY, queue.order), (h.FAIR_KEY, queue.fair_by), (h.LIMIT_KEY, queue.counted_by)):
        if key is None:
            continue
        source = key.source(route.payload, defaults)
        if source is not None:
            # In an older version of the payload, a field that is missing may have had another name.
            has_default = any(field.default for field in source.fields)
            yield header, structs.replace(source, version=route.version if has_default else 0)
    if route.unique_by is None:
        return
    source = route.unique_by.source(route.payload, defaults)
    if source is not None:
        # In another version a field may mean something else, and events that are merged by mistake are lost.
        header = h.UNIQUE_BY if route.unique_by is queue.counted_by else h.UNIQUE_KEY
        yield header, structs.replace(source, label=route.unique_label, version=route.version)
