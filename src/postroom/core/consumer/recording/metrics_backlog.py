"""Measures the backlog of a consumer's queues, once for each record of its metrics."""

import asyncio
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Final

from postroom.base.policy.report import ConsumerReport
from postroom.base.system.threads import in_background
from postroom.brokers.base import Broker
from postroom.brokers.interface.inspection import Figures
from postroom.errors import BrokerError

from .metrics_records import BacklogSample

EMPTY_FOR: Final = 3.0
"""Seconds for which a queue that the consumer has found empty is assumed to stay so."""
MAX_AGE: Final = 5.0
"""How many seconds old the broker's figures may be."""
FEW_QUEUES: Final = 50
"""A consumer with at most this many queues also records the idle ones, so that their charts have no gaps."""


async def measure_backlog(
    broker: Broker, reports: Sequence[ConsumerReport], active_queues: Collection[str]
) -> dict[str, BacklogSample]:
    """Returns the backlog of the queues that have work, without those that the broker fails to count.
    ``active_queues`` are the queues that have had attempts since the last record. An idle consumer does not query the
    broker."""
    busy_reports = [
        report
        for report in reports
        if report.queue in active_queues or report.in_hand or report.lines.total or not _is_empty(report)
    ]
    queues_to_count = [report.queue for report in busy_reports if broker.polls_cheaply or not _is_empty(report)]
    recorded_reports = reports if len(reports) <= FEW_QUEUES else busy_reports
    ready_counts = dict.fromkeys({report.queue for report in recorded_reports}.difference(queues_to_count), 0)
    if queues_to_count:
        with suppress(BrokerError):
            # The thread is a daemon, so the event loop does not wait for it at shutdown.
            request = in_background(lambda: broker.all_figures(queues_to_count, MAX_AGE))
            figures_by_queue = await asyncio.wrap_future(request)
            for queue, figures in figures_by_queue.items():
                if isinstance(figures, Figures):
                    ready_counts[queue] = figures.ready
    return {
        report.queue: BacklogSample(ready_counts[report.queue], report.prefetched + report.lines.followers)
        for report in recorded_reports
        if report.queue in ready_counts
    }


def _is_empty(report: ConsumerReport) -> bool:
    """Returns whether the consumer has just found the queue empty, or has only just begun to serve it."""
    if report.emptied is None:
        return report.up < EMPTY_FOR
    return report.emptied < EMPTY_FOR
