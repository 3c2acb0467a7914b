"""Decides whether deploys keep cutting off a job."""

from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from msgspec import Struct

from .report import ConsumerReport

MIN_EVENT_CUT_OFFS: Final = 2
"""The number of shutdowns that must have cut off one event."""
MIN_JOB_CUT_OFFS: Final = 3
"""The number of deploys that must have cut off different events with the same queue and name."""
DEPLOY_SECONDS: Final = 30.0
"""Seconds within which the shutdowns of several consumers count as one deploy."""
PROBLEM_SECONDS: Final = 180.0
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


def find_repeated_cut_offs(cut_offs: Sequence[CutOff], reports: Sequence[ConsumerReport], now: float) -> list[CutOff]:
    """Returns the cut-offs of the event or the job of a queue that deploys keep cutting off, oldest first. Returns an
    empty list if there is none, or if the queue's consumers have a longer grace period now."""
    graces = [report.grace or 0.0 for report in reports if not report.stopping]
    running = {each.event for report in reports for each in report.running}
    by_event: defaultdict[str, list[CutOff]] = defaultdict(list)
    by_name: defaultdict[str, list[CutOff]] = defaultdict(list)
    for each in sorted(cut_offs, key=lambda each: each.at):
        if each.grace >= min(graces, default=0.0):
            by_event[each.event].append(each)
            if not by_name[each.name] or each.at - by_name[each.name][-1].at > DEPLOY_SECONDS:
                by_name[each.name].append(each)
    found = [its for its in by_event.values() if len(its) >= MIN_EVENT_CUT_OFFS]
    found += [its for its in by_name.values() if len(its) >= MIN_JOB_CUT_OFFS]
    return max(
        (its for its in found if now - its[-1].at < PROBLEM_SECONDS or its[-1].event in running), key=len, default=[]
    )
