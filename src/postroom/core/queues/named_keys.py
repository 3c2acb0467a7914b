"""Turns a key that a program or an operator names into the text that the queue's events have for it."""

import re
from typing import Any, Final

from postroom.base.policy.key_rules import KeyRules
from postroom.base.wire import headers as h
from postroom.base.wire.key_text import NoKey
from postroom.base.wire.stored_keys import labelled_key
from postroom.errors import PostroomError

from . import registry
from .key_sources import key_rules_of
from .queue import Route

_DIGEST: Final = re.compile(r"secret:[0-9a-f]{8}:[0-9a-f]{32}|blake2b:[0-9a-f]{64}")
"""How commands show a key that is secret or long."""


def declared_rules(route: Route[Any]) -> KeyRules | None:
    """Returns the rules by which workers serve the route's queue, also in a process that lacks its handler."""
    assignment = registry.find_assignment(route.name)
    if assignment is None:
        return key_rules_of(route.queue, {route: {}})
    return assignment.key_rules


def key_text(route: Route[Any], key: object, *, is_typed: bool = False) -> str:
    """Returns the text of the route's outermost key. With ``is_typed``, the key is a text from an operator, who has
    typed the value or copied what a command shows. Raises PostroomError, whose message never has the key."""
    rules = declared_rules(route)
    if rules is None or rules.key_level is None:
        raise PostroomError(
            f"queue {route.name!r} has no keys; leave out the key, or declare the queue with limit_by"
        )
    if key is None:
        raise PostroomError(f"queue {route.name!r}: the key is None; to change the whole queue, leave out key=")
    header = rules.key_headers[rules.key_level]
    routes = _job_routes(route)
    if header == h.UNIQUE_KEY:
        routes = [job for job in routes if job.unique]
        for job in routes:
            prefix = f"{job.unique_label}="
            if is_typed and str(key).startswith(prefix):
                routes = [job]
                key = str(key).removeprefix(prefix)
                break
    texts: set[str] = set()
    problem = f"belongs to other jobs, because {route.label} has no unique_by"
    for job in routes:
        try:
            texts.add(_header_value(job, header, key, is_typed=is_typed))
        except NoKey as error:
            problem = str(error)
    if not texts:
        raise PostroomError(f"queue {route.name!r}: the key {problem}")
    if len(texts) > 1:
        names = ", ".join(job.label for job in routes)
        raise PostroomError(f"queue {route.name!r}: this key differs between its jobs; change it on one of {names}")
    return rules.held_line({header: texts.pop()}).removeprefix(rules.key_level)


def _job_routes(route: Route[Any]) -> list[Route[Any]]:
    """Returns the routes that know the type of the key. For a shared queue, these are its jobs."""
    assignment = registry.find_assignment(route.name)
    if route.job or assignment is None or not assignment.jobs:
        return [route]
    return [job.route for job in assignment.jobs.values()]


def _header_value(route: Route[Any], header: str, key: object, *, is_typed: bool) -> str:
    queue = route.queue
    options = {h.KEY: queue.order, h.FAIR_KEY: queue.fair_by, h.LIMIT_KEY: queue.counted_by}
    option = options.get(header, route.unique_by)
    if option is None:
        raise NoKey("is that of its flow; change it on the flow's own queue")
    is_digest = isinstance(key, str) and _DIGEST.fullmatch(key)
    text = str(key) if is_digest else option.key_for_value(key, route.codec, is_typed=is_typed)
    return labelled_key(route.unique_label, text) if header == h.UNIQUE_KEY else text
