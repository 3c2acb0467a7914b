"""Warns when a consumer starts and another project consumes the same queues: each would run events of the other."""

import asyncio
import logging
from collections.abc import Collection
from typing import Final

from postroom.base.policy.report import ConsumerReport, find_other_project
from postroom.brokers.base import Broker
from postroom.brokers.questions import ANSWER_TIMEOUT
from postroom.errors import BrokerError

log = logging.getLogger("postroom")

STARTUP_DELAY: Final = 2.0  # seconds to wait, so that consumers that start together can all answer


async def look_for_other_projects(broker: Broker, queues: Collection[str], project: Collection[str]) -> None:
    """Asks the other consumers of these queues once, and warns if one belongs to a different ``project`` (see
    ``queues.project``). Does nothing if they cannot be asked."""
    await asyncio.sleep(STARTUP_DELAY)
    try:
        consumers = await asyncio.to_thread(broker.consumer_counts, list(queues))
        shared = {name: count for name, count in consumers.items() if count > 1}
        reports = await asyncio.to_thread(broker.reports, shared, ANSWER_TIMEOUT)
    except BrokerError:
        return  # a consumer may lack the privileges to ask others
    by_queue: dict[str, list[ConsumerReport]] = {}
    for report in reports:
        by_queue.setdefault(report.queue, []).append(report)
    for queue, its_reports in by_queue.items():
        other = find_other_project(its_reports, project)
        if other is not None:
            log.warning(
                "%s is also served by another project, so each gets jobs of the other: %s. Give one of them the"
                " setting namespace",
                queue,
                other.consumer,
            )
