"""Decides which queues may use the budgets' reserve, so that none waits forever for its first slot."""

import math
from collections.abc import Callable
from operator import attrgetter
from typing import Final

from postroom.base.policy.budgets import SlotPurpose
from postroom.base.policy.job_priority import reserve_delay
from postroom.base.wire import headers as h
from postroom.core.consumer.queue_state import QueueState

from .account import BudgetAccount
from .profile import QueueProfile, QueueProfiles

PATIENCE: Final = 0.5
"""How long a queue without a slot waits for a new process, before it takes a slot beside unsuited jobs. After as long
a wait for the budgets, it may book room in them."""
MAX_BOOKING: Final = 3.0
"""The seconds after which a booking passes to the next queue."""


class ReserveAccess:
    """Delays queues of low priority, and books room for one queue at a time."""

    def __init__(self, profiles: QueueProfiles, has_room_for: Callable[[QueueState], bool]) -> None:
        self.booked_account: BudgetAccount | None = None
        self._booked_at = 0.0
        self._profiles = profiles
        self._has_room_for = has_room_for

    def delay_outranked(self, busy_profiles: list[QueueProfile]) -> None:
        """Rations the reserve for the queues whose priority is below that of a queue which a budget holds back."""
        preferred_profiles = [
            profile for profile in busy_profiles if profile.queue.capacity.is_preferred and profile.queue.waiting
        ]
        limited_profiles = [profile for profile in preferred_profiles if not profile.account.fits(SlotPurpose.GROWTH)]
        highest_priority = max(
            (profile.queue.declaration.priority for profile in limited_profiles), default=-math.inf
        )
        outranked_profiles = [
            profile for profile in busy_profiles if profile.queue.declaration.priority < highest_priority
        ]
        for profile in self._profiles.active.values():
            profile.reserve_delay = 0.0
        for profile in outranked_profiles:
            profile.reserve_delay = reserve_delay(profile.queue.timing.mean or 0.0, len(outranked_profiles))

    def update_booking(self, now: float) -> None:
        """Books room in the budgets for the queue that has waited longest without a slot. A booking may hold up other
        queues, so the next one gets its turn after ``MAX_BOOKING``."""
        for profile in self._profiles.active.values():
            is_waiting = bool(profile.queue.waiting) and not profile.account.held_slots and not profile.is_exempt
            if is_waiting and profile.may_use_reserve and self._needs_booking(profile):
                profile.account.passed_over_since = min(profile.account.passed_over_since, now)
            else:
                profile.account.passed_over_since = math.inf
        if self.booked_account is not None:
            if self.booked_account.passed_over_since < self._booked_at and now - self._booked_at < MAX_BOOKING:
                return
            self.cancel_booking()
        accounts = [profile.account for profile in self._profiles.active.values()]
        account = min(accounts, key=attrgetter("passed_over_since"), default=None)
        if account is not None and now - account.passed_over_since > PATIENCE:
            account.book()
            self.booked_account = account
            self._booked_at = now

    def _needs_booking(self, profile: QueueProfile) -> bool:
        """A queue keeps its booking when it has got room, because its job may still have to wait for a process."""
        return profile.account is self.booked_account or not self._has_room_for(profile.queue)

    def cancel_booking(self) -> None:
        if self.booked_account is not None:
            self.booked_account.cancel_booking()
            self.booked_account.passed_over_since = math.inf
            self.booked_account = None


def is_next_job_urgent(queue: QueueState) -> bool:
    return bool(queue.waiting) and h.urgent(queue.waiting[0].delivery.message.headers)
