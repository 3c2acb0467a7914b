"""Decides whether deploys keep cutting off a job."""

from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from msgspec import Struct

from .report import ConsumerReport

SAME_EVENT: Final = 2
"""The number of shutdowns that must have cut off one event."""
SAME_JOB: Final = 3
"""The number of deploys that must have cut off different events with the same queue and name."""
ONE_DEPLOY: Final = 30.0
"""Seconds within which the shutdowns of several consumers count as one deploy."""
LASTS: Final = 180.0
"""Seconds for which the problem lasts after the latest shutdown, unless the event still runs."""


class CutOff(Struct, frozen=True):
    """An event that was killed ``at`` this Unix time, after ``seconds`` of run time, because the ``grace`` period of
    its consumer was over. ``limit`` is its time limit."""

    queue: str
    event: str
    name: str
    at: float
    seconds: float
    grace: float
    limit: float | None


def repeated(cut_offs: Sequence[CutOff], reports: Sequence[ConsumerReport], now: float) -> list[CutOff]:
    """Returns the cut-offs of the event or the job of a queue that deploys keep cutting off, oldest first. Returns an
    empty list if there is none, or if the queue's consumers have a longer grace period now."""
    graces = [report.grace or 0.0 for report in reports if not report.stopping]
    running = {each.event for report in reports for each in report.running}
    by_event: defaultdict[str, list[CutOff]] = defaultdict(list)
    by_name: defaultdict[str, list[CutOff]] = defaultdict(list)
    for each in sorted(cut_offs, key=lambda each: each.at):
        if each.grace >= min(graces, default=0.0):
            by_event[each.event].append(each)
            if not by_name[each.name] or each.at - by_name[each.name][-1].at > ONE_DEPLOY:
                by_name[each.name].append(each)
    found = [its for its in by_event.values() if len(its) >= SAME_EVENT]
    found += [its for its in by_name.values() if len(its) >= SAME_JOB]
    return max((its for its in found if now - its[-1].at < LASTS or its[-1].event in running), key=len, default=[])
