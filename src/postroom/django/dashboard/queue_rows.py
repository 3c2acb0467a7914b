"""Builds the row that shows a queue's status and numbers."""

from typing import Any, Final

from django.urls import reverse
from django.utils.html import format_html_join
from msgspec import structs

from postroom.base.bottlenecks import describe_bottleneck
from postroom.base.formatting import describe_duration, format_count, format_duration, pluralize
from postroom.base.problem import Problem
from postroom.operate.health.costs import COST_LABELS, QueueCost
from postroom.operate.health.metrics import MetricsReader
from postroom.operate.health.queue_groups import QueueGroup
from postroom.operate.health.queue_summary import QueueSummary, combine_summaries

from .activity import read_group_activity
from .badges import ACTIVE, BUSY_RATE, IDLE, StatusBadge
from .chart import build_sparkline
from .monitor import Snapshot
from .numbers import Links, Number, build_hour_numbers, build_state_numbers, make_number
from .problem_rows import get_problem_label
from .releases import find_slower_release

_CELL: Final = '<td class="number {level}" data-name="{name}"><a href="{address}">{text}</a></td>'
"""A ``Number`` in a queue's row. A template would take several times as long for a page's 1,100 cells."""


def build_queue_row(
    group: QueueGroup,
    problem: Problem | None,
    snapshot: Snapshot,
    metrics: MetricsReader,
    links: Links,
    *,
    with_sleeping: bool,
    cost: QueueCost | None = None,
) -> dict[str, Any]:
    """Returns the row of a queue or a flow. ``problem`` is its worst one. ``with_sleeping`` adds the
    number of sleeping flows. ``cost`` takes the place of the last hour's numbers."""
    queue = group.name
    summaries = [snapshot.summaries[name] for name in group.queues]
    total = combine_summaries(summaries)
    activity = read_group_activity(group, metrics.last_hour)
    backlog_reports = []
    for part, summary in zip(group.parts, summaries, strict=True):
        if summary.has_backlog:
            backlog_reports.extend(part.reports)
    current_numbers = build_state_numbers(group, snapshot, links, with_sleeping=with_sleeping)
    ready_url = current_numbers[0].address
    current_numbers.append(make_number("Workers", format_count(total.workers), links.to("consumers", queue=queue)))
    current_numbers.append(make_number("Oldest", format_duration(total.oldest_age), ready_url))
    if cost is None:
        hour_numbers = build_hour_numbers(activity if metrics.has_last_hour else None, queue, links)
    else:
        hour_numbers = _build_cost_numbers(cost, links.to("finished", queue=queue))
    return {
        "name": queue,
        "is_flow": group.is_flow,
        "address": reverse("postroom:queue", args=[queue]),
        "badge": _choose_badge(group, problem),
        "now": current_numbers,
        "hour": hour_numbers,
        "cells": format_html_join("", _CELL, map(structs.asdict, current_numbers + hour_numbers)),
        "chart": build_sparkline(activity),
        "slower": find_slower_release(metrics, queue),
        "time_to_clear": _format_time_to_clear(total),
        "held_back": describe_bottleneck(backlog_reports),
        "dropped": sum(interval.dropped for interval in activity.intervals),
        "prefetched": total.prefetched,
        "postponed": pluralize(total.postponed, "postponed job") if total.postponed else "",
        "waiting_flows": pluralize(total.waiting_flows, "waiting flow") if total.waiting_flows else "",
    }


def _build_cost_numbers(cost: QueueCost, address: str) -> list[Number]:
    """Returns the costs. Unknown ones are not dimmed, because a phone would leave them out as it does zeros."""
    figures = dict(zip(COST_LABELS.values(), cost.format(), strict=True))
    return [Number(label, text, address, "none" if text == "0" else "") for label, text in figures.items()]


def _format_time_to_clear(summary: QueueSummary) -> str:
    """Returns the rounded estimate of when the backlog is gone. There is none during a pause."""
    seconds = summary.time_to_clear or 0.0
    if seconds < 1 or summary.is_paused or not summary.has_backlog:
        return ""
    return describe_duration(seconds)


def _choose_badge(group: QueueGroup, problem: Problem | None) -> StatusBadge:
    """Returns the badge that names a group's worst problem, or else says what the group is doing."""
    if problem is not None:
        return StatusBadge(problem.level.name.lower(), get_problem_label(problem))
    if any(part.error is not None for part in group.parts):
        return StatusBadge("unknown", "unknown")
    all_figures = [part.figures for part in group.parts if part.figures]
    if not all_figures:
        return StatusBadge("neutral", "not used yet")
    if any(figures.paused for figures in all_figures):
        return StatusBadge("warning", "paused")
    if held_for := max(part.held_for for part in group.parts):
        return StatusBadge("warning", f"held for {format_duration(held_for)}")
    if any(figures.ready and not figures.consumers for figures in all_figures):
        return StatusBadge("warning", "no workers")
    if not any(figures.consumers for figures in all_figures):
        return StatusBadge("neutral", "no workers")
    has_jobs = any(figures.ready or figures.in_hand for figures in all_figures)
    highest_rate = max(figures.rate or 0.0 for figures in all_figures)
    if has_jobs or highest_rate >= BUSY_RATE or any(part.put_off for part in group.parts):
        return ACTIVE
    return IDLE
