"""Selects the queues that a consumer serves."""

import logging
from collections.abc import Iterable
from typing import Final, Literal

from postroom.base.wire.reserved_names import CELERY_PREFIX
from postroom.brokers.base import Broker
from postroom.core.executor.protocol import Declared, QueueDeclaration
from postroom.errors import NAME_THE_FACTORY, DeclarationError, UnknownQueue, did_you_mean, job_is_on

log = logging.getLogger("postroom")

MAX_NAMES: Final = 3  # in one sentence
WHERE: Final = "in the jobs.py or workers.py of an installed Django app, or in the module that --app names"

Choice = list[str] | Literal["all", "shared"]
"""A list of queue names, "all" queues that have a handler, or the "shared" ones, which are not ``dedicated``."""


def chosen(declared: Declared, choice: Choice) -> list[QueueDeclaration]:
    """Returns the selected queues and their companions, without duplicates. For "all" and "shared", warns about
    queues without a handler. Raises DeclarationError if no queue is selected, and UnknownQueue if a named queue has
    no handler."""
    known = {queue.name: queue for queue in declared.queues}
    if not known:
        raise DeclarationError(
            f"no queue has a handler in this application: assign one with @job or @assign_queue, {WHERE}. "
            f"{NAME_THE_FACTORY}"
        )
    if declared.without_worker and choice in ("all", "shared"):
        log.warning("no handler here for %s: handlers are found %s", in_short(declared.without_worker), WHERE)
    if choice == "all":
        return declared.queues
    if choice == "shared":
        shared = [queue for queue in declared.queues if not queue.dedicated]
        if not shared:
            raise DeclarationError("every queue is declared dedicated=True: run each by process_queue --queue Q")
        return shared
    choice = declared.startup.queues or choice
    for name in choice:
        if name not in known:
            if name in declared.without_worker:
                raise UnknownQueue(f"no handler here for {name}: handlers are found {WHERE}")
            if (own_name := name.removeprefix(CELERY_PREFIX)) in known:
                raise UnknownQueue(
                    f"{own_name!r} is not one of Celery's queues, as -Q expects: use --queue {own_name}"
                )
            with_job = [queue.name for queue in declared.queues if name in (queue.jobs or ())]
            hint = job_is_on(name, with_job) or did_you_mean(name, list(known))
            raise UnknownQueue(f"no handler is assigned to a queue {name!r}{hint}")
    with_companions = [each for name in choice for each in (name, *known[name].companions) if each in known]
    return [known[name] for name in dict.fromkeys(with_companions)]


def in_short(names: list[str]) -> str:
    """Joins the first few names, and appends how many were left out."""
    more = len(names) - MAX_NAMES
    return ", ".join(names[:MAX_NAMES]) + (f" and {more} more" if more > 0 else "")


def require_support(queues: Iterable[QueueDeclaration], broker: Broker) -> None:
    """Raises DeclarationError if one of the queues has options that the broker cannot enforce."""
    for queue in () if broker.keeps_lines else queues:
        if queue.keys is not None and (problem := queue.keys.why_lines_are_needed()):
            raise DeclarationError(f"queue {queue.name!r}: {problem}")
