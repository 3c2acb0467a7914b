"""Warns when a consumer starts and another project consumes the same queues: each would run events of the other."""

import asyncio
import logging
from collections.abc import Collection
from typing import Final

from postroom.brokers.base import ANSWER_TIMEOUT, Broker, Figures
from postroom.errors import BrokerError
from postroom.policy.report import stranger

log = logging.getLogger("postroom")

SETTLED: Final = 2.0
"""Seconds after which consumers that start together can answer."""


async def look_for_other_projects(broker: Broker, queues: Collection[str], project: Collection[str]) -> None:
    """``project``: see ``queues.project``. Asks once, and is silent if the consumers cannot be asked."""
    await asyncio.sleep(SETTLED)
    try:
        answers = await asyncio.to_thread(broker.all_figures, list(queues))
        shared = {
            name: its.consumers for name, its in answers.items() if isinstance(its, Figures) and its.consumers > 1
        }
        reports = await asyncio.to_thread(broker.reports, shared, ANSWER_TIMEOUT)
    except BrokerError:
        return  # a consumer needs no permission to ask others
    for queue in queues:
        other = stranger([report for report in reports if report.queue == queue], project)
        if other is not None:
            log.warning(
                "%s is also consumed by another project, so each gets events of the other: %s. Give one of them the"
                " setting namespace",
                queue,
                other.consumer,
            )
