"""The slots that one queue holds in the budgets."""

import math

from msgspec import Struct

from postroom.base.policy.budgets import Booking, Budget, SlotPurpose


class Charge(Struct, frozen=True):
    """Each slot of a queue, except for the first ``exempt`` ones, takes ``cost`` of a budget."""

    budget: Budget
    cost: float
    exempt: int = 0


class BudgetAccount:
    """Charges the budgets for the ``held_slots`` of a queue, each of which costs its ``charges``."""

    def __init__(self, queue_name: str) -> None:
        self.held_slots = 0
        self.charges: list[Charge] = []
        self.is_long = False
        self.waiting_since = math.inf
        """The monotonic time since which the budgets have refused the queue its first slot."""
        self._queue_name = queue_name
        self._booked_budgets: list[Budget] = []

    def change_charges(self, charges: list[Charge], *, is_long: bool) -> None:
        """Takes what a slot costs from now on. Call it only while no slot is held, so that a refund equals its
        charge."""
        self.charges = charges
        self.is_long = is_long

    def hold(self, slots: int) -> None:
        """Charges the budgets for so many more slots. A negative number refunds them."""
        previous_slots = self.held_slots
        self.waiting_since = math.inf
        self.held_slots += slots
        for charge in self.charges:
            change = max(0, self.held_slots - charge.exempt) - max(0, previous_slots - charge.exempt)
            charge.budget.charge(change * charge.cost, is_long=self.is_long)

    def room(self, purpose: SlotPurpose) -> float:
        """Returns for how many more slots all budgets have room. It is negative if the queue holds too many."""
        return min((self._room_in(charge, purpose) for charge in self.charges), default=math.inf)

    def fits(self, purpose: SlotPurpose) -> bool:
        """Returns whether ``room`` is positive."""
        for index, charge in enumerate(self.charges):
            if self._room_in(charge, purpose) <= 0:
                # This budget will probably refuse the next time too, so it is asked first.
                self.charges.insert(0, self.charges.pop(index))
                return False
        return True

    def _room_in(self, charge: Charge, purpose: SlotPurpose) -> float:
        room = charge.budget.room(charge.cost, purpose, self._queue_name)
        if charge.exempt:  # such a charge takes no slot back
            return max(0, charge.exempt - self.held_slots) + max(0, room)
        return room

    def keep_waiting(self, now: float) -> None:
        """Notes that the budgets have no room for the queue's first slot."""
        self.waiting_since = min(self.waiting_since, now)

    def stop_waiting(self) -> None:
        self.waiting_since = math.inf

    def book(self) -> None:
        """Keeps room for the queue's first slot in all its budgets."""
        for charge in self.charges:
            if not charge.exempt:
                charge.budget.book(Booking(self._queue_name, charge.cost, is_long=self.is_long))
                self._booked_budgets.append(charge.budget)

    def cancel_booking(self) -> None:
        """Frees the booked room. If the queue still waits, other queues now get a booking before it."""
        self.stop_waiting()
        while self._booked_budgets:
            self._booked_budgets.pop().cancel_booking(self._queue_name)
