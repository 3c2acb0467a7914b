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
    broker: Broker, reports: Sequence[ConsumerReport], active: Collection[str]
) -> dict[str, BacklogSample]:
    """Returns the backlog of the queues that have work, without those that the broker fails to count. ``active`` are
    the queues that have had attempts since the last record. An idle consumer does not query the broker."""
    busy = [report for report in reports if report.queue in active or report.in_hand or not _is_empty(report)]
    asked = [report.queue for report in busy if broker.polls_cheaply or not _is_empty(report)]
    listed = reports if len(reports) <= FEW_QUEUES else busy
    ready = dict.fromkeys({report.queue for report in listed}.difference(asked), 0)
    if asked:
        with suppress(BrokerError):
            # The thread is a daemon, so the event loop does not wait for it at shutdown.
            counting = asyncio.wrap_future(in_background(lambda: broker.all_figures(asked, MAX_AGE)))
            figures = await asyncio.shield(counting)
            ready |= {queue: its.ready for queue, its in figures.items() if isinstance(its, Figures)}
    return {
        report.queue: BacklogSample(ready[report.queue], report.prefetched)
        for report in listed
        if report.queue in ready
    }


def _is_empty(report: ConsumerReport) -> bool:
    return (report.up if report.emptied is None else report.emptied) < EMPTY_FOR
