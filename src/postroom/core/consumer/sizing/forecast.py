"""Tells each queue how many slots it can expect, which decides how many events it prefetches."""

import math
from collections import Counter
from collections.abc import Mapping
from typing import Final

from postroom.base.policy.budgets import Budget, SlotPurpose
from postroom.base.policy.report import Bottleneck
from postroom.core.consumer.queue_state import QueueState

from .profile import QueueProfile, QueueProfiles

SHRINK_SECONDS: Final = 1.0
"""How long a queue keeps slots that it can no longer expect, because each change is a request to the broker."""


class SlotForecast:
    """Updates the ``capacity`` of an adaptive pool's queues."""

    def __init__(self, profiles: QueueProfiles) -> None:
        self.queues_with_old_code: set[str] = set()
        self._profiles = profiles
        self._shrinking_since: dict[str, float] = {}

    def assign_slots(self, busy_profiles: list[QueueProfile], now: float) -> list[QueueState]:
        """Gives each active queue the slots that it can expect, and returns those whose capacity has changed."""
        all_counts = _count_queues_per_budget(busy_profiles)
        # A preferred queue gets most turns, so it shares the budgets only with its like.
        preferred_counts = _count_queues_per_budget(
            [profile for profile in busy_profiles if profile.queue.capacity.is_preferred]
        )
        changed_queues = []
        for name, profile in self._profiles.active.items():
            queue = profile.queue
            if not profile.is_elastic:
                continue
            queues_per_budget = preferred_counts if queue.capacity.is_preferred else all_counts
            slots, bottleneck = self._estimate_slots(profile, queues_per_budget)
            if profile.is_idle(now):
                slots = 1
            elif slots < queue.capacity.slots:
                shrinking_since = self._shrinking_since.setdefault(name, now)
                if now - shrinking_since < SHRINK_SECONDS:
                    continue
            self._shrinking_since.pop(name, None)
            if slots != queue.capacity.slots:
                changed_queues.append(queue)
            queue.capacity.resize(slots, bottleneck)
        return changed_queues

    def count_old_code(self, old_job_counts: Mapping[str, int]) -> list[QueueState]:
        """Tells the queues how many of their events other pools hold, and returns those where that has changed."""
        changed_queues = []
        queues = self._profiles.served_queues
        names = sorted(name for name in self.queues_with_old_code.union(old_job_counts) if name in queues)
        for name in names:
            queue = queues[name]
            old_jobs = old_job_counts.get(name, 0)
            if old_jobs != queue.capacity.with_old_code and queue.capacity.has_reserve:
                queue.capacity.note_old_code(old_jobs)
                changed_queues.append(queue)
        self.queues_with_old_code = {name for name in names if queues[name].capacity.with_old_code}
        return changed_queues

    def _estimate_slots(self, profile: QueueProfile, queues_per_budget: Counter[Budget]) -> tuple[int, Bottleneck]:
        """Returns the slots that the queue can expect, and why no more. In each budget, these are the slots that it
        holds plus its part of the free ones, or its fair share if that is more."""
        cap = profile.current_cap()
        slots = cap.limit
        bottleneck = cap.bottleneck
        for charge in profile.account.charges:
            budget = charge.budget
            queue_count = max(1, queues_per_budget[budget])
            free_slots = budget.room(charge.cost, SlotPurpose.GROWTH)
            if free_slots == math.inf:
                continue
            expected_slots = max(profile.account.held_slots, charge.exempt) + math.ceil(free_slots / queue_count)
            expected_slots = max(1, expected_slots, charge.exempt + int(budget.fair_share(charge.cost, queue_count)))
            if expected_slots < slots:
                slots = expected_slots
                bottleneck = budget.bottleneck
        return slots, bottleneck


def _count_queues_per_budget(profiles: list[QueueProfile]) -> Counter[Budget]:
    return Counter(charge.budget for profile in profiles for charge in profile.account.charges)
