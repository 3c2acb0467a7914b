"""Finds the queues that a command means by the names of groups and queues.

A group exists only in the declarations, so the broker stores nothing about it.
"""

from collections.abc import Collection, Iterable, Mapping

from postroom.errors import UnknownQueue, did_you_mean

from . import registry
from .options import HandlerOptions

Groups = Mapping[str, list[str]]
"""The names of the queues in each group."""


def groups_of(options_by_queue: Mapping[str, HandlerOptions]) -> Groups:
    """Returns the groups of these queues, sorted by name."""
    groups: dict[str, list[str]] = {}
    for queue, options in options_by_queue.items():
        if options.group is not None:
            groups.setdefault(options.group, []).append(queue)
    return dict(sorted(groups.items()))


def declared_groups() -> Groups:
    """Returns the groups of the handlers that this process has imported."""
    return groups_of({queue: assignment.options for queue, assignment in registry.assignments().items()})


def expand_groups(names: Iterable[str], groups: Groups, queues: Collection[str]) -> list[str]:
    """Replaces each group's name by its queues, and keeps the other names. If one of ``queues`` has the name of a
    group, that name means both."""
    expanded = []
    for name in names:
        if name in queues or name not in groups:
            expanded.append(name)
        expanded += groups.get(name, ())
    return list(dict.fromkeys(expanded))


def excluded_queues(names: Iterable[str], groups: Groups, queues: Collection[str]) -> set[str]:
    """Returns the queues that ``--exclude`` names. Raises UnknownQueue for any other name, because a typo would run
    jobs on the wrong machine."""
    excluded = expand_groups(names, groups, queues)
    for name in excluded:
        if name not in queues:
            hint = did_you_mean(name, [*groups, *queues])
            raise UnknownQueue(f"--exclude names {name!r}, which is not a group or queue of this application{hint}")
    return set(excluded)
