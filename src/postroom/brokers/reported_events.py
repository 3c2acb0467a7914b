"""Learns from the consumers which events are unfinished, for a broker that cannot look events up."""

from typing import Final

from postroom.base.policy.overlap import RunState, Unfinished
from postroom.base.policy.report import ConsumerReport, complete

from .base import Broker
from .interface.inspection import MissingQueue
from .questions import ANSWER_TIMEOUT, WANTS_IDS, Answer

STOPPING_TIMEOUT: Final = 0.3
"""Seconds in which stopping consumers may answer. The broker does not count them, so this time is always waited."""


def reported_unfinished(broker: Broker, queue: str) -> Unfinished:
    """Returns the events that the queue's consumers hold, and the ticks that they have delayed. The others are
    unknown if events are ready, or if a consumer does not name its own. Raises BrokerError."""
    try:
        figures = broker.figures(queue)
    except MissingQueue:
        return Unfinished()
    if figures.ready and (figures.paused or not figures.consumers):
        return Unfinished(others=RunState.UNFINISHED)  # Any event may be among them, and no new one could run.
    reports = _ask(broker, queue, figures.consumers)
    ids = {running.event for report in reports for running in report.running}
    ids.update(event_id for report in reports for event_id in report.unfinished or ())
    is_known = not figures.ready and _have_all_answered(reports, queue, figures.consumers)
    if is_known and all(map(_names_all, reports)):
        return Unfinished(frozenset(ids))
    return Unfinished(frozenset(ids), RunState.UNKNOWN)


def _ask(broker: Broker, queue: str, consumers: int) -> list[ConsumerReport]:
    reports: list[ConsumerReport] = []

    def collect(_: str, answer: Answer) -> bool:
        if isinstance(answer, list):
            reports.extend(report for report in answer if report.queue == queue)
        return False

    def collect_until_complete(consumer: str, answer: Answer) -> bool:
        collect(consumer, answer)
        return _have_all_answered(reports, queue, consumers)

    broker.ask([WANTS_IDS, queue], STOPPING_TIMEOUT, collect)
    if not _have_all_answered(reports, queue, consumers):
        reports[:] = [report for report in reports if report.stopping]  # The others answer again.
        broker.ask([WANTS_IDS, queue], ANSWER_TIMEOUT, collect_until_complete)
    return reports


def _have_all_answered(reports: list[ConsumerReport], queue: str, consumers: int) -> bool:
    return not consumers or complete(reports, {queue: consumers})


def _names_all(report: ConsumerReport) -> bool:
    """A consumer of release 0.5 names only running events."""
    return report.unfinished is not None or report.in_hand <= len(report.running)
