"""The numbers of queues, each with a link to what it counts."""

from collections.abc import Callable, Sequence
from typing import Final
from urllib.parse import quote

from django.urls import reverse
from msgspec import Struct

from postroom.base.formatting import UNKNOWN, format_count
from postroom.base.wire.flow_queues import steps_queue
from postroom.operate.health.delayed import DELAYED_SAMPLE_SIZE
from postroom.operate.health.listing import ListedQueue, running_count
from postroom.operate.health.metrics import AttemptCounts

from .chart import short_span
from .groups import Activity, QueueGroup
from .watch import Snapshot

LINKED_VIEWS: Final = ("search", "finished", "dead", "consumers", "all_flows")


class Number(Struct, frozen=True):
    """A number with its name, and the address of the page that lists what it counts. ``level`` is a CSS class."""

    name: str
    text: str
    address: str
    level: str = ""


class Links:
    """The addresses that numbers link to. A page has hundreds of them, so each view is reversed only once."""

    def __init__(self) -> None:
        self._views = {name: reverse(f"postroom:{name}") for name in LINKED_VIEWS}

    def to(self, view: str, **query: str) -> str:
        given = "&".join(f"{name}={quote(value, safe='')}" for name, value in query.items() if value)
        return f"{self._views[view]}?{given}" if given else self._views[view]


def number(name: str, text: str, address: str, level: str = "") -> Number:
    """Returns a ``Number`` that is dimmed if it is zero or unknown."""
    return Number(name, text, address, "none" if text in ("0", UNKNOWN) else level)


def event_numbers(group: QueueGroup | None, snapshot: Snapshot, links: Links, sleeping: bool) -> list[Number]:
    """Returns how many events a group, or all queues, have in each state. A sum is unknown if one of its parts is.
    ``sleeping``: whether to include the number of sleeping flows."""
    states = group.parts if group else snapshot.listing.queues
    delayed = snapshot.delayed
    is_sample = any(delayed[each.queue].unread for each in states if each.queue in delayed)

    def total(
        name: str, of: Callable[[ListedQueue], int | None], state: str, level: str = "", sign: str = ""
    ) -> Number:
        parts = {each.queue: None if each.error else of(each) for each in states}
        text = UNKNOWN if None in parts.values() else sign + format_count(sum(filter(None, parts.values())))
        # The lists of a flow include its steps, but not its signals.
        largest = max(parts, key=lambda each: parts[each] or 0) if group else ""
        queue = group.name if group and largest == steps_queue(group.name) else largest
        address = links.to("dead", queue=queue) if state == "dead" else links.to("search", queue=queue, state=state)
        return number(name, text, address, level)

    def retrying(state: ListedQueue) -> int | None:
        return its.retrying if (its := delayed.get(state.queue)) else None

    def scheduled(state: ListedQueue) -> int | None:
        if (its := delayed.get(state.queue)) is None:
            return None
        # The unread events of a flow's queue include the timers of its sleeping flows.
        most = (state.figures_or_empty.delayed or 0) - its.retrying - (state.sleeping_flows or 0)
        return max(its.scheduled, min(its.scheduled + its.unread, most))

    has_retries = any(map(retrying, states))
    numbers = [
        total("Ready", lambda each: each.figures_or_empty.ready, "ready"),
        total("Running", running_count, "running"),
        total("Retrying", retrying, "retrying", "warning" if has_retries else "", "≥ " if is_sample else ""),
        total("Scheduled", scheduled, "scheduled", sign="≤ " if is_sample else ""),
    ]
    if sleeping:
        flows = reverse("postroom:flows", args=[group.name]) if group and group.is_flow else links.to("all_flows")
        asleep = total("Sleeping", lambda each: each.sleeping_flows, "")
        numbers.append(number(asleep.name, asleep.text, f"{flows}?state=sleeping"))
    return [*numbers, total("Dead", lambda each: each.figures_or_empty.dead, "dead", "critical")]


def hour_numbers(hour: Activity | None, queue: str, links: Links) -> list[Number]:
    """Returns the numbers of the last hour. ``hour`` is None while the metrics are not read."""
    succeeded = failed = mean = None
    if hour is not None:
        attempts = AttemptCounts.total(hour.intervals)
        succeeded, failed, mean = sum(hour.succeeded), attempts.failed_or_buried, attempts.mean_duration
    return [
        number("Succeeded", format_count(succeeded), links.to("finished", queue=queue, outcome="consumed")),
        number("Failed", format_count(failed), links.to("finished", queue=queue, outcome="failed"), "critical"),
        number("Duration", short_span(mean), links.to("finished", queue=queue)),
    ]


def delayed_note(states: Sequence[ListedQueue], snapshot: Snapshot) -> str:
    """Explains why the numbers of retrying and scheduled events are unknown or inexact. Empty if they are exact."""
    if (together := snapshot.listing.delayed_together) is not None:
        return (
            "RabbitMQ does not count retrying and scheduled jobs by queue or by kind. "
            f"All queues together have {together:,}, including the timers of flows."
        )
    counts = [snapshot.delayed.get(state.queue) for state in states]
    if any(its and its.unread for its in counts):
        return f"Numbers with ≥ or ≤ come from a sample: the {DELAYED_SAMPLE_SIZE} jobs of a queue that are due next."
    return "Some retrying and scheduled jobs have not been counted yet." if None in counts else ""
