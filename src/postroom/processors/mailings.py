"""Recognizes a mailing that the application sends one mail at a time: in a loop, or in a job for each recipient.

Push notifications are counted in the same way, apart from emails."""

import os
import threading
import time
from collections import OrderedDict
from collections.abc import Hashable
from typing import Any, Literal, NamedTuple, get_args

from django.core.signals import request_started
from django.dispatch import receiver

from postroom import current_events
from postroom.extend import current_attempt

MAX_SINGLE_MAILS = 3
"""The mails that a request, a job or a command sends after so many are a mailing."""
MAILING_PAUSE = 10.0
"""Seconds without a mail that end a mailing, because a command may run for days."""
MAX_SINGLE_JOBS = 3
"""If more jobs of one kind were enqueued together, the mails of the further ones are a mailing."""
ENQUEUE_WINDOW = 2.0
"""Jobs count as enqueued together if that was in the same window of so many seconds, or in the one before."""
OLD_JOB_AGE = 60.0
"""Seconds after which jobs count together whenever they were enqueued, such as reminders that are due at nine."""

Medium = Literal["email", "push"]


class _Tally(NamedTuple):
    total: int
    sent_at: float


# The senders of the last seconds, the latest at the end.
_tallies: OrderedDict[Hashable, _Tally] = OrderedDict()
_lock = threading.RLock()  # A signal handler may send a mail while its thread has the lock.


def is_mailing(medium: Medium, mails: int, *, is_report: bool = False) -> bool:
    """Records that the caller sends so many mails, and returns whether they belong to a mailing.

    All reports of a process's logging handlers count as one sender's, because each may come from another request."""
    with _lock:
        if is_report:
            return _count("reports", mails) > MAX_SINGLE_MAILS
        events = current_events()
        if not events:
            return _count((medium, threading.get_ident()), mails) > MAX_SINGLE_MAILS
        job = (medium, events[0].id)
        if job not in _tallies and _count_similar_jobs(medium) > MAX_SINGLE_JOBS:
            _count(job, MAX_SINGLE_MAILS)  # The job has no single mails left.
        return _count(job, mails) > MAX_SINGLE_MAILS


def _count_similar_jobs(medium: Medium) -> int:
    """Records that the running job sends mail. Returns how many jobs of its kind that were enqueued together with it
    have done so in this process, including itself."""
    attempt = current_attempt()
    event = attempt.events[0]
    kind = (medium, attempt.queue, attempt.event_name)
    if event.age > OLD_JOB_AGE:
        return _count((kind, "old"), 1)
    window = event.published // ENQUEUE_WINDOW
    return _count((kind, window - 1), 0) + _count((kind, window), 1)


def _count(sender: Hashable, number: int) -> int:
    """Adds to the sender's tally, and returns its total since the sender's last pause."""
    now = time.monotonic()
    while _tallies and now - next(iter(_tallies.values())).sent_at > MAILING_PAUSE:
        _tallies.popitem(last=False)
    total = _tallies.pop(sender, _Tally(0, now)).total + number
    _tallies[sender] = _Tally(total, now)
    return total


@receiver(request_started)
def end_mailing(**kwargs: Any) -> None:
    """Forgets the mails that this thread has sent."""
    with _lock:
        for medium in get_args(Medium):
            _tallies.pop((medium, threading.get_ident()), None)


def _reset_after_fork() -> None:
    global _lock
    _lock = threading.RLock()
    _tallies.clear()


if hasattr(os, "register_at_fork"):  # Windows has no fork.
    os.register_at_fork(after_in_child=_reset_after_fork)
