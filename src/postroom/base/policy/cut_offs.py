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
    current_grace = min(graces, default=0.0)
    relevant_cut_offs = [cut_off for cut_off in cut_offs if cut_off.grace >= current_grace]
    relevant_cut_offs.sort(key=lambda cut_off: cut_off.at)
    running_ids: set[str] = set()
    for report in reports:
        running_ids.update(entry.event for entry in report.running)

    current_groups = []
    for group in _repeats_by_event(relevant_cut_offs) + _repeats_by_job(relevant_cut_offs):
        last_cut_off = group[-1]
        if now - last_cut_off.at < PROBLEM_SECONDS or last_cut_off.event in running_ids:
            current_groups.append(group)
    return max(current_groups, key=len, default=[])


def _repeats_by_event(cut_offs: Sequence[CutOff]) -> list[list[CutOff]]:
    """Returns the cut-offs of each event that was cut off too often."""
    groups: defaultdict[str, list[CutOff]] = defaultdict(list)
    for cut_off in cut_offs:
        groups[cut_off.event].append(cut_off)
    return [group for group in groups.values() if len(group) >= MIN_EVENT_CUT_OFFS]


def _repeats_by_job(cut_offs: Sequence[CutOff]) -> list[list[CutOff]]:
    """Returns one cut-off per deploy for each job that too many deploys have cut off."""
    groups: defaultdict[str, list[CutOff]] = defaultdict(list)
    for cut_off in cut_offs:
        group = groups[cut_off.name]
        if not group or cut_off.at - group[-1].at > DEPLOY_SECONDS:
            group.append(cut_off)
    return [group for group in groups.values() if len(group) >= MIN_JOB_CUT_OFFS]
