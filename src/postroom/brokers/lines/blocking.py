"""Finds the running events that keep others waiting. It reads the stored lines, which cover all sessions."""

from collections.abc import Sequence

from msgspec import msgpack

from postroom.base.policy.key_rules import QUEUE, LinePath
from postroom.brokers.interface.controls import ControlStore
from postroom.brokers.session import Delivery

from .rows import HEAD, Head, Line, decode_head


def find_blocking(store: ControlStore, queue: str, deliveries: Sequence[Delivery]) -> list[Delivery]:
    """Does what ``Session.find_blocking`` does. A line that has entries and no timer waits for a limit or for a slot,
    and the end of any of its events frees both."""
    head = decode_head(store.line_row(queue, HEAD))
    if head is None or not head.root.count:
        return []
    now = store.now()
    if head.root.closed_until > now:
        return []
    waiting_counts = {QUEUE: head.root.count if head.root.waiting else 0}
    blocking = []
    for delivery in deliveries:
        path = head.rules.path_of(delivery.message.headers)
        for name in (*reversed(path), QUEUE):
            if name not in waiting_counts:
                waiting_counts[name] = _count_waiting(store, queue, name, now) if _may_have_events(head, path) else 0
            if waiting_counts[name]:
                waiting_counts[name] -= 1
                blocking.append(delivery)
                break
    return blocking


def _may_have_events(head: Head, path: LinePath) -> bool:
    """Returns False if the head shows that all events wait under other keys, which saves a query for each key."""
    return path[0] in head.busiest or sum(key.count for key in head.busiest.values()) < head.root.count


def _count_waiting(store: ControlStore, queue: str, name: str, now: float) -> int:
    state = store.line_row(queue, name)
    if state is None:
        return 0
    line = msgpack.decode(state, type=Line)
    return line.count if line.waiting and line.closed_until <= now else 0
