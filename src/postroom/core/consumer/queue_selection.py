"""Selects the queues that a consumer serves."""

import asyncio
import logging
from collections.abc import Iterable
from functools import partial
from typing import Final

from msgspec import Struct

from postroom.base.system.threads import in_background
from postroom.base.text.advice import DeclaredBy
from postroom.base.text.shell import shell_command
from postroom.base.wire.reserved_names import CELERY_PREFIX
from postroom.brokers.base import Broker
from postroom.core.executor.protocol import Declared, QueueDeclaration
from postroom.core.queues.groups import Groups, excluded_queues, expand_groups, groups_of
from postroom.core.queues.ownership import Owners, claim_queues, describe_foreign_queues, unclaimed_queues
from postroom.errors import NAME_THE_FACTORY, BrokerError, DeclarationError, UnknownQueue, did_you_mean, job_is_on

log = logging.getLogger("postroom")

CLAIM_TIMEOUT: Final = 10.0  # seconds
MAX_NAMES: Final = 3  # in one sentence
HANDLER_LOCATIONS: Final = (
    "in the jobs.py or queue_processors.py of an installed Django app, or in the module that --app names"
)


class QueueSelection(Struct, frozen=True, kw_only=True):
    """The queues that a command asks to serve. If it names none, it selects all.

    Attributes:
        names: The names of groups or queues to serve.
        queues: Further names to serve, which can only be those of queues.
        excluded: The names of groups or queues to leave out.
        only_shared: Whether the ``dedicated`` queues are left out when nothing is named.
    """

    names: list[str] = []
    queues: list[str] = []
    excluded: list[str] = []
    only_shared: bool = False

    @property
    def named(self) -> list[str]:
        return [*self.names, *self.queues]


def select_queues(declared: Declared, selection: QueueSelection) -> list[QueueDeclaration]:
    """Returns the selected queues and their companions, without duplicates. Raises DeclarationError if no queue is
    selected, and UnknownQueue if a name is neither a group nor a queue with a handler."""
    queues_by_name = {queue.name: queue for queue in declared.queues}
    if not queues_by_name:
        raise DeclarationError(
            f"no queue has a handler in this application: assign one with @job or @assign_queue, "
            f"{HANDLER_LOCATIONS}. "
            f"{NAME_THE_FACTORY}"
        )
    groups = groups_of(queues_by_name)
    if selection.named:
        selected_queues = _select_named_queues(declared, selection, queues_by_name, groups)
    else:
        selected_queues = _select_default_queues(declared, selection)
    if not selected_queues:
        raise DeclarationError("every queue is declared dedicated=True: start a worker for each with --queue Q")
    remaining_queues = _without_excluded(selected_queues, selection, queues_by_name, groups)
    if not remaining_queues:
        raise DeclarationError(
            f"no queue is left after excluding {abbreviate_names(selection.excluded)}: exclude fewer"
        )
    return remaining_queues


def select_queues_after_reload(declared: Declared, selection: QueueSelection) -> list[QueueDeclaration]:
    """Like ``select_queues``, but only warns if a name is unknown or no queue is left. The choice was valid at the
    start, so a release has removed those queues, and the next one may bring them back."""
    queues_by_name = {queue.name: queue for queue in declared.queues}
    groups = groups_of(queues_by_name)
    if selection.named:
        names = _expand_names(declared, selection, queues_by_name, groups)
        for name in names:
            if name not in queues_by_name:
                log.warning(
                    "the queue %r is no longer declared in the new code. Remove it from this worker's command, or "
                    "the next restart will fail",
                    name,
                )
        selected_queues = _with_companions([name for name in names if name in queues_by_name], queues_by_name)
    else:
        selected_queues = _select_default_queues(declared, selection)
    remaining_queues = _without_excluded(selected_queues, selection, queues_by_name, groups)
    if not remaining_queues:
        log.warning(
            "the new code has no queue for this worker, so the worker is idle until a reload adds one. Stop it if "
            "you no longer need it"
        )
    return remaining_queues


async def without_foreign_queues(
    broker: Broker, queues: list[QueueDeclaration], project: list[str]
) -> list[QueueDeclaration]:
    """Claims the queues for the project, and returns those that belong to no other one. Raises DeclarationError if
    all of them do. If the broker cannot tell, it returns all, so that this causes no outage."""
    claim = in_background(partial(_claim, broker, queues, project))
    try:
        owners = await asyncio.wait_for(asyncio.wrap_future(claim), CLAIM_TIMEOUT)
    except (BrokerError, TimeoutError) as error:
        reason = str(error) or f"the broker did not answer within {CLAIM_TIMEOUT:g} s"
        log.warning("this worker cannot check whether its queues belong to another project: %s", reason)
        return queues
    if not owners:
        return queues
    if len(owners) == len(queues):
        raise DeclarationError(describe_foreign_queues(owners))
    log.error("%s", describe_foreign_queues(owners))
    return [queue for queue in queues if queue.name not in owners]


def _claim(broker: Broker, queues: list[QueueDeclaration], project: list[str]) -> Owners:
    """Like ``claim_queues``, but the new queue of a Django task first inherits the pause of its shared queue, where
    the task's calls have waited until now."""
    for queue in queues:
        if queue.declared_by is DeclaredBy.DJANGO_TASKS and queue.companions and broker.is_paused(queue.name):
            for own_queue in unclaimed_queues(broker, queue.companions):
                broker.pause(own_queue)
    return claim_queues(broker, [queue.name for queue in queues], project)


def _without_excluded(
    selected_queues: list[QueueDeclaration],
    selection: QueueSelection,
    queues_by_name: dict[str, QueueDeclaration],
    groups: Groups,
) -> list[QueueDeclaration]:
    """Returns the selected queues without the excluded ones and the companions that only those need.

    An unknown name gets only a warning, because a worker must be able to restart after a release has removed the last
    job of a group that it excludes.
    """
    excluded_names: set[str] = set()
    for name in selection.excluded:
        try:
            excluded_names |= excluded_queues([name], groups, queues_by_name)
        except UnknownQueue as error:
            log.warning("%s", error)
    # Celery's queues have the same companions, which stay as long as one of those queues does.
    needed_companions: set[str] = set()
    for queue in selected_queues:
        if queue.name not in excluded_names:
            needed_companions.update(queue.companions)
    for name in list(excluded_names):
        excluded_names |= set(queues_by_name[name].companions) - needed_companions
    return [queue for queue in selected_queues if queue.name not in excluded_names]


def _select_default_queues(declared: Declared, selection: QueueSelection) -> list[QueueDeclaration]:
    """Returns all queues or the shared ones, and warns about queues without a handler."""
    if declared.without_worker:
        log.warning(
            "this worker does not run %s, because it found no job or worker class of that name. Postroom looks for "
            "them %s",
            abbreviate_names(declared.without_worker),
            HANDLER_LOCATIONS,
        )
    if not selection.only_shared:
        return declared.queues
    return [queue for queue in declared.queues if not queue.dedicated]


def _select_named_queues(
    declared: Declared, selection: QueueSelection, queues_by_name: dict[str, QueueDeclaration], groups: Groups
) -> list[QueueDeclaration]:
    """Returns the named queues with their companions. Raises UnknownQueue, with a hint, for a wrong name."""
    names = _expand_names(declared, selection, queues_by_name, groups)
    for name in names:
        if name in queues_by_name:
            continue
        if name in groups:
            raise UnknownQueue(
                f"{name!r} is a group, and not a queue: write {shell_command(t'postroom worker {name}')}"
            )
        if name in declared.without_worker:
            raise UnknownQueue(
                f"no job or worker class was found for {name}. Postroom looks for them {HANDLER_LOCATIONS}"
            )
        short_name = name.removeprefix(CELERY_PREFIX)
        if short_name in queues_by_name:
            option = shell_command(t"--queue {short_name}")
            raise UnknownQueue(f"{short_name!r} is not one of Celery's queues, as -Q expects: use {option}")
        if short_name in groups:
            command = shell_command(t"postroom worker {short_name}")
            raise UnknownQueue(f"{short_name!r} is a group, and -Q is for Celery: write {command}")
        queues_with_job = [queue.name for queue in declared.queues if name in (queue.jobs or ())]
        hint = job_is_on(name, queues_with_job) or did_you_mean(name, [*groups, *queues_by_name])
        raise UnknownQueue(f"no handler is assigned to a queue {name!r}{hint}")
    return _with_companions(names, queues_by_name)


def _expand_names(
    declared: Declared, selection: QueueSelection, queues_by_name: dict[str, QueueDeclaration], groups: Groups
) -> list[str]:
    """Returns the selected names, with each group replaced by the names of its queues."""
    named_groups = {name: groups[name] for name in selection.names if name in groups}
    return expand_groups(declared.startup.queues or selection.named, named_groups, queues_by_name)


def _with_companions(names: list[str], queues_by_name: dict[str, QueueDeclaration]) -> list[QueueDeclaration]:
    """Returns the named queues, each followed by the queues that must be served with it, without duplicates."""
    all_names = []
    for name in names:
        all_names += [name, *queues_by_name[name].companions]
    return [queues_by_name[name] for name in dict.fromkeys(all_names) if name in queues_by_name]


def name_consumer(queues: list[str], pid: int) -> str:
    """Returns what reports call a consumer. The dashboards of all releases read its last part."""
    served = ", ".join(queues) if 0 < len(queues) <= MAX_NAMES else f"{len(queues)} queues"
    return f"worker for {served} (pid {pid})"


def abbreviate_names(names: list[str]) -> str:
    """Joins the first few names, and appends how many were left out."""
    text = ", ".join(names[:MAX_NAMES])
    if len(names) > MAX_NAMES:
        text += f" and {len(names) - MAX_NAMES} more"
    return text


def require_support(queues: Iterable[QueueDeclaration], broker: Broker) -> None:
    """Raises DeclarationError if one of the queues has options that the broker cannot enforce."""
    if broker.keeps_lines:
        return
    for queue in queues:
        if queue.keys is None:
            continue
        problem = queue.keys.why_lines_are_needed()
        if problem:
            raise DeclarationError(f"queue {queue.name!r}: {problem}")
