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
        consumer_counts = await asyncio.to_thread(broker.consumer_counts, list(queues))
        shared_queues = {name: count for name, count in consumer_counts.items() if count > 1}
        reports = await asyncio.to_thread(broker.reports, shared_queues, ANSWER_TIMEOUT)
    except BrokerError:
        return  # A consumer may lack the privileges to ask others.
    reports_by_queue: dict[str, list[ConsumerReport]] = {}
    for report in reports:
        reports_by_queue.setdefault(report.queue, []).append(report)
    for queue, queue_reports in reports_by_queue.items():
        foreign_report = find_other_project(queue_reports, project)
        if foreign_report is not None:
            log.warning(
                "%s is also served by another project (worker %s), so each project gets jobs of the other. Set "
                "namespace in the settings of one project",
                queue,
                foreign_report.consumer,
            )
