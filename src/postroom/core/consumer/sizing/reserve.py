"""Makes sure that a queue without a running job gets a slot, however busy the other queues are.

A *budget* limits one resource that all queues share, such as threads or memory. Its last part is a *reserve*, which a
queue may use only for its first slot. Two things can go wrong with that, and each has a class here:

- Many unimportant queues each take a first slot, and together leave no room for an important one: ``ReserveDelays``.
- A job needs more than is ever free at once, because smaller jobs take each bit that becomes free: ``Bookings``.

The pool's size updates both ten times a second. All times are monotonic.
"""

import math
import time
from collections.abc import Iterable
from operator import attrgetter
from typing import Final

from postroom.base.policy.budgets import SlotPurpose
from postroom.base.policy.job_priority import reserve_delay

from .account import BudgetAccount
from .profile import QueueProfile

BOOK_AFTER: Final = 0.5
"""The seconds for which a queue waits for its first slot before room is booked for it."""
MAX_BOOKING: Final = 3.0
"""The seconds after which a booking passes to the next queue, because it may hold up the others."""


class ReserveDelays:
    """Keeps a queue out of the reserve for a while after each of its jobs, as long as a queue with a higher priority
    is short of room."""

    def __init__(self) -> None:
        self._delays: dict[QueueProfile, float] = {}  # in seconds

    def may_use_reserve(self, profile: QueueProfile) -> bool:
        delay = self._delays.get(profile)
        return not delay or time.monotonic() - profile.finished_at >= delay

    def update(self, busy_profiles: list[QueueProfile]) -> None:
        """Decides the delays of these queues, which are all that have running or waiting jobs."""
        highest_priority = max(map(_get_priority, filter(_is_short_of_room, busy_profiles)), default=-math.inf)
        lower_profiles = [profile for profile in busy_profiles if _get_priority(profile) < highest_priority]
        self._delays = {
            profile: reserve_delay(profile.queue.timing.mean or 0.0, len(lower_profiles))
            for profile in lower_profiles
        }


def _get_priority(profile: QueueProfile) -> int:
    return profile.queue.declaration.priority


def _is_short_of_room(profile: QueueProfile) -> bool:
    """Returns whether the queue has a higher priority than another, and its jobs wait because a budget is full."""
    queue = profile.queue
    return queue.capacity.is_preferred and bool(queue.waiting) and not profile.account.fits(SlotPurpose.GROWTH)


class Bookings:
    """Books room in the budgets for the queue that has waited longest for its first slot. Other queues leave that
    room free. Only one queue has a booking at a time."""

    def __init__(self) -> None:
        self._booked_account: BudgetAccount | None = None
        self._booked_at = 0.0

    def update(self, accounts: Iterable[BudgetAccount], now: float) -> None:
        """Passes the booking on to one of these accounts, unless its queue still waits and its time is not up."""
        if self._booked_account is not None:
            is_still_waiting = self._booked_account.waiting_since < self._booked_at
            if is_still_waiting and now - self._booked_at < MAX_BOOKING:
                return
            self.cancel()
        account = min(accounts, key=attrgetter("waiting_since"), default=None)
        if account is not None and now - account.waiting_since > BOOK_AFTER:
            account.book()
            self._booked_account = account
            self._booked_at = now

    def is_booked(self, account: BudgetAccount) -> bool:
        return account is self._booked_account

    def cancel_if_served(self) -> None:
        """Cancels the booking if its queue has got a slot."""
        if self._booked_account is not None and self._booked_account.held_slots:
            self.cancel()

    def cancel(self) -> None:
        if self._booked_account is not None:
            self._booked_account.cancel_booking()
            self._booked_account = None
