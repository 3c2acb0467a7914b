"""Selects the queues that a consumer serves."""

import logging
from collections.abc import Iterable
from typing import Final

from msgspec import Struct

from postroom.base.wire.reserved_names import CELERY_PREFIX
from postroom.brokers.base import Broker
from postroom.core.executor.protocol import Declared, QueueDeclaration
from postroom.core.queues.groups import Groups, excluded_queues, expand_groups, groups_of
from postroom.errors import NAME_THE_FACTORY, DeclarationError, UnknownQueue, did_you_mean, job_is_on

log = logging.getLogger("postroom")

MAX_NAMES: Final = 3  # in one sentence
HANDLER_LOCATIONS: Final = (
    "in the jobs.py or queue_processors.py of an installed Django app, or in the module that --app names"
)


class QueueSelection(Struct, frozen=True, kw_only=True):
    """What a command asks to serve. ``names`` and ``excluded`` are groups or queues, and ``queues`` only queues. If
    it names nothing to serve, it means all queues, or with ``only_shared`` those that are not ``dedicated``."""

    names: list[str] = []
    queues: list[str] = []
    excluded: list[str] = []
    only_shared: bool = False

    @property
    def named(self) -> list[str]:
        return [*self.names, *self.queues]


def select_queues(declared: Declared, choice: QueueSelection) -> list[QueueDeclaration]:
    """Returns the selected queues and their companions, without duplicates. Raises DeclarationError if no queue is
    selected, and UnknownQueue if a name is neither a group nor a queue with a handler."""
    known = {queue.name: queue for queue in declared.queues}
    if not known:
        raise DeclarationError(
            f"no queue has a handler in this application: assign one with @job or @assign_queue, "
            f"{HANDLER_LOCATIONS}. "
            f"{NAME_THE_FACTORY}"
        )
    groups = groups_of(known)
    selected = (
        _select_named_queues(declared, choice, known, groups)
        if choice.named
        else _select_default_queues(declared, choice)
    )
    if not selected:
        raise DeclarationError("every queue is declared dedicated=True: start a worker for each with --queue Q")
    remaining = _without_excluded(selected, choice, known, groups)
    if not remaining:
        raise DeclarationError(f"no queue is left after excluding {abbreviate_names(choice.excluded)}: exclude fewer")
    return remaining


def select_queues_after_reload(declared: Declared, choice: QueueSelection) -> list[QueueDeclaration]:
    """Like ``select_queues``, but only warns if a name is unknown or no queue is left. The choice was valid at the
    start, so a release has removed those queues, and the next one may bring them back."""
    known = {queue.name: queue for queue in declared.queues}
    groups = groups_of(known)
    if choice.named:
        names = _expand_names(declared, choice, known, groups)
        for name in names:
            if name not in known:
                log.warning("%r is no longer declared: remove it from this worker's command before a restart", name)
        selected = _with_companions([name for name in names if name in known], known)
    else:
        selected = _select_default_queues(declared, choice)
    remaining = _without_excluded(selected, choice, known, groups)
    if not remaining:
        log.warning("the new code has no queue for this worker, which is idle until a reload brings one")
    return remaining


def _without_excluded(
    selected: list[QueueDeclaration], choice: QueueSelection, known: dict[str, QueueDeclaration], groups: Groups
) -> list[QueueDeclaration]:
    """An unknown name gets only a warning, because a worker must be able to restart after a release has removed the
    last job of a group that it excludes."""
    excluded: set[str] = set()
    for name in choice.excluded:
        try:
            excluded |= excluded_queues([name], groups, known)
        except UnknownQueue as error:
            log.warning("%s", error)
    # Celery's queues have the same companions, which stay as long as one of those queues does.
    needed = {name for queue in selected if queue.name not in excluded for name in queue.companions}
    excluded |= {name for queue in excluded for name in known[queue].companions} - needed
    return [queue for queue in selected if queue.name not in excluded]


def _select_default_queues(declared: Declared, choice: QueueSelection) -> list[QueueDeclaration]:
    """Returns all queues or the shared ones, and warns about queues without a handler."""
    if declared.without_worker:
        log.warning(
            "no handler here for %s: handlers are found %s",
            abbreviate_names(declared.without_worker),
            HANDLER_LOCATIONS,
        )
    if not choice.only_shared:
        return declared.queues
    return [queue for queue in declared.queues if not queue.dedicated]


def _select_named_queues(
    declared: Declared, choice: QueueSelection, known: dict[str, QueueDeclaration], groups: Groups
) -> list[QueueDeclaration]:
    names = _expand_names(declared, choice, known, groups)
    for name in names:
        if name in known:
            continue
        if name in groups:
            raise UnknownQueue(f"{name!r} is a group, and not a queue: write postroom worker {name}")
        if name in declared.without_worker:
            raise UnknownQueue(f"no handler here for {name}: handlers are found {HANDLER_LOCATIONS}")
        if (own_name := name.removeprefix(CELERY_PREFIX)) in known:
            raise UnknownQueue(f"{own_name!r} is not one of Celery's queues, as -Q expects: use --queue {own_name}")
        if own_name in groups:
            raise UnknownQueue(f"{own_name!r} is a group, and -Q is for Celery: write postroom worker {own_name}")
        with_job = [queue.name for queue in declared.queues if name in (queue.jobs or ())]
        hint = job_is_on(name, with_job) or did_you_mean(name, [*groups, *known])
        raise UnknownQueue(f"no handler is assigned to a queue {name!r}{hint}")
    return _with_companions(names, known)


def _expand_names(
    declared: Declared, choice: QueueSelection, known: dict[str, QueueDeclaration], groups: Groups
) -> list[str]:
    named_groups = {name: groups[name] for name in choice.names if name in groups}
    return expand_groups(declared.startup.queues or choice.named, named_groups, known)


def _with_companions(names: list[str], known: dict[str, QueueDeclaration]) -> list[QueueDeclaration]:
    with_companions = [each for name in names for each in (name, *known[name].companions) if each in known]
    return [known[name] for name in dict.fromkeys(with_companions)]


def abbreviate_names(names: list[str]) -> str:
    """Joins the first few names, and appends how many were left out."""
    more = len(names) - MAX_NAMES
    return ", ".join(names[:MAX_NAMES]) + (f" and {more} more" if more > 0 else "")


def require_support(queues: Iterable[QueueDeclaration], broker: Broker) -> None:
    """Raises DeclarationError if one of the queues has options that the broker cannot enforce."""
    for queue in () if broker.keeps_lines else queues:
        if queue.keys is not None and (problem := queue.keys.why_lines_are_needed()):
            raise DeclarationError(f"queue {queue.name!r}: {problem}")
