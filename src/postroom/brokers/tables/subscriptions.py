"""A session's subscriptions, of which only the active ones cost anything."""

from collections.abc import Callable, Iterator, Mapping

from .claims import TableSubscription


class TableSubscriptions[S: TableSubscription]:
    """The subscriptions of a session's thread, by queue.

    A worker may subscribe to a thousand queues, most of which are empty. So the thread's loops go through ``active``.
    Looking a subscription up makes it active, because the caller may change it, and ``rest`` takes it out again when
    it has nothing left to do."""

    def __init__(self) -> None:
        self._all: dict[str, S] = {}
        self._active: dict[str, S] = {}

    def __len__(self) -> int:
        return len(self._all)

    def __getitem__(self, queue: str) -> S:
        subscription = self._active[queue] = self._all[queue]
        return subscription

    def get(self, queue: str) -> S | None:
        return self[queue] if queue in self._all else None

    def put(self, subscription: S) -> None:
        """Adds a subscription, or replaces the one for its queue."""
        self._all[subscription.queue] = self._active[subscription.queue] = subscription

    def active(self) -> Iterator[S]:
        """Yields the active subscriptions. Any thread may call it."""
        return iter(list(self._active.values()))

    @property
    def read_only(self) -> Mapping[str, S]:
        """All subscriptions, for a caller that changes nothing that they have to do."""
        return self._all

    def activate(self, queue: str) -> None:
        """Makes the subscription to this queue active, if there is one."""
        self.get(queue)

    def activate_all(self) -> Iterator[S]:
        """Makes all subscriptions active, as after a reconnection, and yields them."""
        self._active = dict(self._all)
        return self.active()

    def rest(self, is_idle: Callable[[S], bool]) -> None:
        """Makes the subscriptions inactive for which ``is_idle`` is true."""
        self._active = {active.queue: active for active in self._active.values() if not is_idle(active)}
