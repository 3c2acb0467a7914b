"""The numbers of queues, each with a link to what it counts."""

from collections.abc import Mapping, Sequence
from typing import Final
from urllib.parse import quote

from django.urls import reverse
from msgspec import Struct

from postroom.base.formatting import UNKNOWN, format_count, format_precise_duration
from postroom.operate.health.delayed import DELAYED_SAMPLE_SIZE
from postroom.operate.health.listing import ListedQueue
from postroom.operate.health.metrics import AttemptCounts
from postroom.operate.health.queue_groups import QueueGroup

from .activity import Activity
from .monitor import Snapshot

LINKED_VIEWS: Final = ("search", "finished", "dead", "consumers", "all_flows")

CountsByQueue = Mapping[str, int | None]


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
        """Returns the address of a view, with those query parameters that are not empty."""
        parameters = [f"{name}={quote(value, safe='')}" for name, value in query.items() if value]
        if not parameters:
            return self._views[view]
        return f"{self._views[view]}?{'&'.join(parameters)}"


def make_number(name: str, text: str, address: str, level: str = "") -> Number:
    """Returns a ``Number`` that is dimmed if it is zero or unknown."""
    if text in ("0", UNKNOWN):
        level = "none"
    return Number(name, text, address, level)


def build_state_numbers(
    group: QueueGroup | None, snapshot: Snapshot, links: Links, *, with_sleeping: bool
) -> list[Number]:
    """Returns how many jobs are in each state, in a group or else in all queues. ``with_sleeping`` adds the number of
    sleeping flows."""
    summaries = snapshot.summaries
    linked_queue = ""
    if group is not None:
        summaries = {queue: summaries[queue] for queue in group.queues}
        linked_queue = group.name  # The lists of a flow include its helper queues.
    ready = {queue: summary.ready for queue, summary in summaries.items()}
    running = {queue: summary.running for queue, summary in summaries.items()}
    retrying = {queue: summary.retrying for queue, summary in summaries.items()}
    scheduled = {queue: summary.scheduled for queue, summary in summaries.items()}
    sleeping = {queue: summary.sleeping_flows for queue, summary in summaries.items()}
    dead = {queue: summary.dead for queue, summary in summaries.items()}

    def link_to_search(state: str, counts: CountsByQueue, *, prefix: str = "", level: str = "") -> Number:
        address = links.to("search", queue=linked_queue, state=state)
        return make_number(state.capitalize(), _format_total(counts, prefix), address, level)

    at_least = at_most = ""
    if any(summary.is_sample for summary in summaries.values()):
        at_least = "≥ "
        at_most = "≤ "
    retry_level = "warning" if any(retrying.values()) else ""
    numbers = [
        link_to_search("ready", ready),
        link_to_search("running", running),
        link_to_search("retrying", retrying, prefix=at_least, level=retry_level),
        link_to_search("scheduled", scheduled, prefix=at_most),
    ]
    if with_sleeping:
        flows_url = links.to("all_flows")
        if group is not None and group.is_flow:
            flows_url = reverse("postroom:flows", args=[group.name])
        numbers.append(make_number("Sleeping", _format_total(sleeping), f"{flows_url}?state=sleeping"))
    dead_url = links.to("dead", queue=linked_queue)
    numbers.append(make_number("Dead", _format_total(dead), dead_url, "critical"))
    return numbers


def _format_total(counts: CountsByQueue, prefix: str = "") -> str:
    if None in counts.values():
        return UNKNOWN
    return prefix + format_count(sum(filter(None, counts.values())))


def build_hour_numbers(hour: Activity | None, queue: str, links: Links) -> list[Number]:
    """Returns the numbers of the last hour. ``hour`` is None while the metrics are not read."""
    success_count = failure_count = mean_duration = None
    if hour is not None:
        attempts = AttemptCounts.total(hour.intervals)
        success_count = sum(hour.succeeded)
        failure_count = attempts.failed_or_buried
        mean_duration = attempts.mean_duration
    return [
        make_number("Succeeded", format_count(success_count), links.to("finished", queue=queue, outcome="consumed")),
        make_number(
            "Failed", format_count(failure_count), links.to("finished", queue=queue, outcome="failed"), "critical"
        ),
        make_number("Duration", format_precise_duration(mean_duration), links.to("finished", queue=queue)),
    ]


def explain_delayed_counts(states: Sequence[ListedQueue], snapshot: Snapshot) -> str:
    """Explains why the numbers of retrying and scheduled events are unknown or inexact. Empty if they are exact."""
    delayed_total = snapshot.listing.delayed_together
    if delayed_total is not None:
        return (
            "RabbitMQ cannot count retrying and scheduled jobs for each queue. "
            f"All queues together have {delayed_total:,}, including the timers of flows."
        )
    summaries = [snapshot.summaries[state.queue] for state in states]
    if any(summary.is_sample for summary in summaries):
        return f"Numbers with ≥ or ≤ come from a sample of each queue's next {DELAYED_SAMPLE_SIZE} jobs."
    if any(summary.retrying is None for summary in summaries):
        return "Some retrying and scheduled jobs have not been counted yet."
    return ""
