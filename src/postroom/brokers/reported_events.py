"""Learns from the consumers which events are unfinished, for a broker that cannot look events up."""

from collections.abc import Mapping
from typing import Final

from postroom.base.policy.overlap import RunState, UnfinishedEvents
from postroom.base.policy.report import ConsumerReport, have_all_answered

from .base import Broker
from .interface.inspection import Figures, MissingQueue
from .questions import ANSWER_TIMEOUT, Answer, ReportQuestion

STOPPING_TIMEOUT: Final = 0.3
"""Seconds in which stopping consumers may answer. The broker does not count them, so this time is always waited."""


def reported_unfinished(broker: Broker, queue: str) -> UnfinishedEvents:
    """Returns the events that the queue's consumers hold, and the ticks that they have delayed. The others are
    unknown if events are ready, or if a consumer does not answer. Raises BrokerError."""
    try:
        figures = broker.figures(queue)
    except MissingQueue:
        return UnfinishedEvents()
    return all_reported_unfinished(broker, {queue: figures})[queue]


def all_reported_unfinished(broker: Broker, figures: Mapping[str, Figures]) -> dict[str, UnfinishedEvents]:
    """Like ``reported_unfinished``, for every queue in ``figures``. Asks all their consumers at once."""
    consumers = {queue: counts.consumers for queue, counts in figures.items() if not _is_halted(counts)}
    reports = _ask(broker, consumers) if consumers else {}
    return {queue: _unfinished(queue, counts, reports.get(queue, [])) for queue, counts in figures.items()}


def _is_halted(figures: Figures) -> bool:
    return figures.ready > 0 and (figures.paused or not figures.consumers)


def _unfinished(queue: str, figures: Figures, reports: list[ConsumerReport]) -> UnfinishedEvents:
    if _is_halted(figures):
        return UnfinishedEvents(others=RunState.UNFINISHED)  # Any event may be among them, and no new one could run.
    ids = {running.event for report in reports for running in report.running}
    ids.update(event_id for report in reports for event_id in report.unfinished or ())
    if not figures.ready and _have_all_answered(reports, queue, figures.consumers):
        return UnfinishedEvents(frozenset(ids))
    return UnfinishedEvents(frozenset(ids), RunState.UNKNOWN)


def _ask(broker: Broker, consumers: Mapping[str, int]) -> dict[str, list[ConsumerReport]]:
    reports: dict[str, list[ConsumerReport]] = {queue: [] for queue in consumers}

    def incomplete() -> list[str]:
        return [queue for queue, count in consumers.items() if not _have_all_answered(reports[queue], queue, count)]

    def collect(_: str, answer: Answer) -> bool:
        for report in answer if isinstance(answer, list) else []:
            if report.queue in reports:
                reports[report.queue].append(report)
        return False

    def collect_until_complete(consumer: str, answer: Answer) -> bool:
        collect(consumer, answer)
        return not incomplete()

    broker.ask(ReportQuestion(list(consumers), wants_ids=True), STOPPING_TIMEOUT, collect)
    if queues := incomplete():
        for queue in queues:
            reports[queue] = [report for report in reports[queue] if report.stopping]  # The others answer again.
        broker.ask(ReportQuestion(list(queues), wants_ids=True), ANSWER_TIMEOUT, collect_until_complete)
    return reports


def _have_all_answered(reports: list[ConsumerReport], queue: str, consumers: int) -> bool:
    return not consumers or have_all_answered(reports, {queue: consumers})
