"""What sizing has decided for one queue."""

from msgspec import Struct

from postroom.base.policy.report import Bottleneck


class Capacity(Struct, kw_only=True):
    """How many events of one queue the consumer can run. The size of the queue's pool reports each change."""

    slots: int = 1  # how many events, or batches, can run at a time
    bottleneck: Bottleneck = Bottleneck.DECLARED  # why there are no more slots
    has_reserve: bool = False  # The pool keeps room, so that an urgent event may start even if all slots are in use.
    is_preferred: bool = False  # It competes with a busy queue of a lower priority.
    needs_own_process: bool = False  # An event has shown that it is not thread-safe.
    with_old_code: int = 0  # how many events still run the code from before a reload, in addition to the slots

    def start_over(self, slots: int, bottleneck: Bottleneck, *, has_reserve: bool = False) -> None:
        """Takes the first slots in a new pool. Only ``needs_own_process`` is kept."""
        self.slots = slots
        self.bottleneck = bottleneck
        self.has_reserve = has_reserve
        self.is_preferred = False
        self.with_old_code = 0

    def resize(self, slots: int, bottleneck: Bottleneck) -> None:
        self.slots = slots
        self.bottleneck = bottleneck

    def note_rivals(self, *, have_lower_priority: bool) -> None:
        """Notes whether any of the busy queues with which this one competes has a lower priority."""
        self.is_preferred = have_lower_priority

    def note_old_code(self, event_count: int) -> None:
        self.with_old_code = event_count

    def note_not_thread_safe(self) -> None:
        self.needs_own_process = True

    @property
    def least_prefetch(self) -> int:
        """The lowest prefetch that keeps the queue's slots busy, which is normally one event for each.

        A preferred queue also holds the next events, because a less important queue would take each free slot while
        they are being fetched.
        """
        if self.is_preferred:
            return 2 * self.slots
        return self.slots
