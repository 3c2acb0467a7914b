"""Warns about queues that have ready events but no consumer, such as that of a job whose module no worker imports."""

import asyncio
import logging
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import cached_property, partial
from typing import Final

from postroom.base.system.threads import in_background
from postroom.base.text.shell import shell_command
from postroom.brokers.base import Broker
from postroom.brokers.interface.inspection import Figures
from postroom.core.consumer.queue_selection import HANDLER_LOCATIONS, QueueSelection
from postroom.core.executor.protocol import Declared
from postroom.core.queues.ownership import find_foreign_queues
from postroom.core.runtime.runtime import new_broker
from postroom.errors import PostroomError

log = logging.getLogger("postroom")

STARTUP_DELAY: Final = 3.0  # seconds, in which the consumers that start together can subscribe
CHECK_INTERVAL: Final = 60.0
TIMEOUT: Final = 10.0  # seconds for one check


class UnservedQueues:
    """Names each such queue once, unless it belongs to another project. ``declared`` returns the present
    declarations, and ``served_names`` are the queues that this consumer serves.

    A consumer for all queues looks at those that have no handler in its application. Any consumer also looks at those
    with the ``sibling_prefix`` of a queue that it serves. RabbitMQ lists its queues only through its management API.
    """

    def __init__(
        self,
        broker: Broker,
        selection: QueueSelection,
        declared: Callable[[], Declared],
        served_names: Collection[str],
    ) -> None:
        self._broker = broker
        self._selection = selection
        self._declared = declared
        self._served_names = served_names
        self._reported_names: set[str] = set()

    async def run(self) -> None:
        """Checks periodically, until it is cancelled."""
        await asyncio.sleep(STARTUP_DELAY)
        while True:
            with suppress(PostroomError, TimeoutError):  # The session logs an outage.
                await self._check(ignored_names=self._reported_names)
            await asyncio.sleep(CHECK_INTERVAL)

    async def find(self) -> list[str]:
        """Checks now, and returns all unserved queues, also those that were named before. Raises PostroomError and
        TimeoutError."""
        return await self._check(ignored_names=())

    async def _check(self, ignored_names: Collection[str]) -> list[str]:
        declared = self._declared()
        served_queues = [queue for queue in declared.queues if queue.name in self._served_names]
        prefixes = tuple({queue.policy.sibling_prefix for queue in served_queues} - {""})
        is_for_all = not (self._selection.named or declared.startup.queues)
        if not is_for_all and not prefixes:
            return []
        known_names = {queue.name for queue in declared.queues}
        skipped_names = {*self._served_names, *ignored_names}

        def is_candidate(name: str) -> bool:
            is_unknown = is_for_all and name not in known_names
            return name not in skipped_names and (is_unknown or name.startswith(prefixes))

        # A daemon thread, so that a broker which hangs cannot keep the process alive.
        search = in_background(partial(self._find_unserved, is_candidate, declared.project))
        names = await asyncio.wait_for(asyncio.wrap_future(search), TIMEOUT)
        # Calls that wait under a former name, or that of a job on a shared queue, are left to ``stray_calls``.
        forwarded = {name for queue in declared.queues for name in (*(queue.jobs or ()), *queue.former_queues)}
        for name in names:
            if name not in self._reported_names and name not in forwarded:
                self._reported_names.add(name)
                _warn(name, prefixes)
        return names

    def _find_unserved(self, is_candidate: Callable[[str], bool], project: list[str]) -> list[str]:
        """Counts events last, so that the backlogs of other workers and projects cost nothing."""
        names = list(filter(is_candidate, self._listing_broker.queues()))
        if names:
            consumer_counts = self._broker.consumer_counts(names)
            names = [name for name in names if not consumer_counts.get(name)]
        foreign_queues = find_foreign_queues(self._broker, names, project)
        names = [name for name in names if name not in foreign_queues]
        if not names:
            return []
        return sorted(
            name
            for name, figures in self._broker.all_figures(names).items()
            if isinstance(figures, Figures) and figures.ready and not figures.consumers
        )

    @cached_property
    def _listing_broker(self) -> Broker:
        """The consumer's own broker never waits for the management API. One that only lists queues through that API
        keeps no connection."""
        declared = self._declared()
        if self._broker.lists_queues or declared.management is None:
            return self._broker
        return new_broker(declared.broker, declared.secrets, declared.management)


def _warn(name: str, sibling_prefixes: tuple[str, ...]) -> None:
    if prefix := next(filter(name.startswith, sibling_prefixes), None):
        command = shell_command(t"postroom worker -Q {name.removeprefix(prefix)}")
        log.warning("tasks wait in %s, which has no worker. To run them, start %s", name, command)
    else:
        log.warning(
            "jobs wait in %s, which has no worker. This one has found no job of that name: define or import it %s. "
            "If you have removed the job, run %s",
            name,
            HANDLER_LOCATIONS,
            shell_command(t"postroom purge_queue {name} --remove"),
        )
