"""What sizing has decided for one queue."""

from msgspec import Struct

from postroom.base.policy.report import Bottleneck


class Capacity(Struct, kw_only=True):
    """How many events of one queue the consumer can run. Only the package ``sizing`` changes it."""

    slots: int = 1  # how many events, or batches, can run at a time
    bottleneck: Bottleneck = Bottleneck.DECLARED  # why there are no more slots
    has_reserve: bool = False  # An urgent event may start even if all slots are in use.
    is_preferred: bool = False  # It competes with a busy queue of a lower priority.
    needs_own_process: bool = False  # An event has shown that it is not thread-safe.
    with_old_code: int = 0  # the events in executors that a reload has replaced, if they are to take no slot

    @property
    def least_prefetch(self) -> int:
        """The lowest prefetch that keeps the queue's slots busy, which is normally one event for each.

        A preferred queue also holds the next events, because a less important queue would take each free slot while
        they are being fetched.
        """
        if self.is_preferred:
            return 2 * self.slots
        return self.slots
