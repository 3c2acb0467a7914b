"""What sizing has decided for one queue."""

from msgspec import Struct

from postroom.base.policy.report import Bottleneck


class Capacity(Struct, kw_only=True):
    """How many events of one queue the consumer can run. Only the package ``sizing`` changes it."""

    slots: int = 1  # how many events, or batches, can run at a time
    bottleneck: Bottleneck = Bottleneck.DECLARED  # why there are no more slots
    has_reserve: bool = False  # An urgent event may start even if all slots are in use.
    needs_own_process: bool = False  # An event has shown that it is not thread-safe.
    with_old_code: int = 0  # the events in executors that a reload has replaced, if they are to take no slot
