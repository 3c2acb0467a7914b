"""The jobs that an erasure has found, so that every store can erase its part of them."""

import math
from bisect import bisect_left, bisect_right
from collections import defaultdict
from typing import Final

from postroom.base.wire.message import time_in_id
from postroom.base.wire.reserved_names import CELERY_PREFIX, CELERY_RESULTS

DJANGO_TASKS: Final = "tasks."
"""Stands for all queues of Django's tasks."""
DJANGO_PREFIXES: Final = (DJANGO_TASKS, "task.")

JobKey = tuple[str, str]


def job_key(queue: str, event_id: str) -> JobKey:
    """Returns the queue and the id of a job. A task's result does not name its queue, so all queues of one API of
    tasks have the same name here."""
    if queue.startswith(CELERY_PREFIX):
        return CELERY_RESULTS, event_id
    if queue.startswith(DJANGO_PREFIXES) and time_in_id(event_id) is not None:
        return DJANGO_TASKS, event_id
    return queue, event_id


def has_tasks(queue: str) -> bool:
    """Returns whether the queue has a name like those of Celery's and Django's tasks."""
    return queue.startswith((CELERY_PREFIX, *DJANGO_PREFIXES))


class FoundJobs:
    """A set of jobs. Several jobs may have had one id, each for another customer, so a job is named by its key and a
    moment. It has that id from its own publish until the next one."""

    def __init__(self) -> None:
        self.dedicated: set[JobKey] = set()
        """The jobs that were called for the value alone, and their steps. Any other may work for many customers."""
        self._moments: dict[JobKey, list[float]] = {}
        self._publishes: defaultdict[JobKey, list[float]] = defaultdict(list)

    def all_keys(self) -> set[JobKey]:
        return set(self._moments)

    def add(self, key: JobKey, moment: float) -> None:
        _insert(self._moments.setdefault(key, []), moment)

    def note_publish(self, key: JobKey, published: float) -> None:
        """Notes that a job got this id, whether or not it is the one that was found. The id of a task is unique,
        although Celery publishes it again for each retry."""
        queue, _ = key
        if key in self._moments and published and queue not in (CELERY_RESULTS, DJANGO_TASKS):
            _insert(self._publishes[key], published)

    def has(self, key: JobKey, moment: float) -> bool:
        """Returns whether the job that had this id at this moment was found."""
        if key not in self._moments:
            return False
        publishes = self._publishes[key]
        # What seems older than the first publish belongs to it, because the clocks of two hosts may differ.
        following = max(1, bisect_right(publishes, moment))
        since = publishes[following - 1] if following > 1 else -math.inf
        until = publishes[following] if following < len(publishes) else math.inf
        moments = self._moments[key]
        return bisect_left(moments, since) < bisect_left(moments, until)


def _insert(moments: list[float], moment: float) -> None:
    position = bisect_left(moments, moment)
    if moments[position : position + 1] != [moment]:
        moments.insert(position, moment)
