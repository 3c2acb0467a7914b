"""Warns when a consumer starts and another project consumes the same queues: each would run events of the other."""

import asyncio
import logging
from collections.abc import Collection
from typing import Final

from postroom.base.policy.report import stranger
from postroom.brokers.base import Broker
from postroom.brokers.interface.inspection import Figures
from postroom.brokers.questions import ANSWER_TIMEOUT
from postroom.errors import BrokerError

log = logging.getLogger("postroom")

STARTUP_DELAY: Final = 2.0  # seconds to wait, so that consumers that start together can all answer


async def look_for_other_projects(broker: Broker, queues: Collection[str], project: Collection[str]) -> None:
    """Asks the other consumers of these queues once, and warns if one belongs to a different ``project`` (see
    ``queues.project``). Does nothing if they cannot be asked."""
    await asyncio.sleep(STARTUP_DELAY)
    try:
        answers = await asyncio.to_thread(broker.all_figures, list(queues))
        shared = {
            name: its.consumers for name, its in answers.items() if isinstance(its, Figures) and its.consumers > 1
        }
        reports = await asyncio.to_thread(broker.reports, shared, ANSWER_TIMEOUT)
    except BrokerError:
        return  # a consumer may lack the privileges to ask others
    for queue in queues:
        other = stranger([report for report in reports if report.queue == queue], project)
        if other is not None:
            log.warning(
                "%s is also consumed by another project, so each gets events of the other: %s. Give one of them the"
                " setting namespace",
                queue,
                other.consumer,
            )
