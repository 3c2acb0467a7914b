"""Lets one report stand for all queues of a consumer that have nothing of their own to say.

A worker may serve a thousand queues, and most of their reports differ only in the queue's name."""

from collections.abc import Iterable, Iterator
from typing import Final

import msgspec
from msgspec import structs

from postroom.base.policy.report import ConsumerReport

MAX_MERGED: Final = 200
"""The most further queues in one report, so that it fits into a datagram."""


def merged(reports: Iterable[ConsumerReport]) -> list[ConsumerReport]:
    """Returns one report for each group of equal ones. Its ``also`` names the other queues."""
    result: list[ConsumerReport] = []
    groups: dict[bytes, list[str]] = {}
    for report in reports:
        content = msgspec.json.encode(structs.replace(report, queue=""))
        others = groups.get(content)
        if others is not None and len(others) < MAX_MERGED:
            others.append(report.queue)
        else:
            others = groups[content] = []
            result.append(structs.replace(report, also=others))
    return result


def expanded(reports: Iterable[ConsumerReport]) -> Iterator[ConsumerReport]:
    """Yields a report for each queue."""
    for report in reports:
        if not report.also:
            yield report
            continue
        for queue in (report.queue, *report.also):
            yield structs.replace(report, queue=queue, also=[])
