"""Finds consumers whose reload has failed, was refused or hangs, and those that a deploy has missed."""

import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from postroom.base.formatting import describe_duration, format_names, pluralize
from postroom.base.policy.checks import CheckState, Level
from postroom.base.policy.releases import ROLLOUT_SECONDS, find_lasting_difference
from postroom.base.policy.report import ConsumerReport, OldCode
from postroom.base.problem import Problem, with_errors
from postroom.base.text.printable import safe
from postroom.core.queues import registry
from postroom.core.queues.project import packages
from postroom.operate.health.listing import ListedQueue

RELEASES_SUBJECT: Final = "releases"
OLD_CODE_REMEDY: Final = "postroom help old-code"


def find_old_code(states: Sequence[ListedQueue]) -> Iterator[Problem]:
    """Yields one problem for all consumers that a reload has left on the old code, because a bad release reaches
    them together."""
    consumers: dict[str, OldCode] = {}
    for state in states:
        for report in state.reports:
            if report.old_code is not None and not report.stopping:
                consumers[report.consumer] = report.old_code
    if not consumers:
        return
    description = (
        f"A reload has left {pluralize(len(consumers), 'worker')} on the old code."
        f" The old code still runs in the {format_names(sorted(consumers))}."
        " The following error prevented the reload, so correct it first."
    )
    since = time.time() - max(old_code.seconds for old_code in consumers.values())
    problem = Problem(
        level=Level.CRITICAL,
        state=CheckState.OLD_CODE,
        subject="last deploy",
        what=description,
        remedy=OLD_CODE_REMEDY,
        count=len(consumers),
        since=since,
    )
    yield with_errors(problem, Counter(old_code.cause for old_code in consumers.values()))


def find_missed_deploy(states: Iterable[ListedQueue]) -> Iterator[Problem]:
    """Yields one problem if consumers have run different releases for longer than a rolling deploy takes."""
    reports = find_lasting_difference(comparable_reports(states), is_one_project=bool(registry.assignments()))
    if not reports:
        return
    yield Problem(
        level=Level.WARNING,
        state=CheckState.OLD_CODE,
        subject=RELEASES_SUBJECT,
        what=(
            f"Workers have run different releases for at least {describe_duration(ROLLOUT_SECONDS)}."
            f" {describe_releases(reports)} Reload or restart the workers that the deploy missed."
        ),
        remedy=OLD_CODE_REMEDY,
        count=len({report.consumer for report in reports}),
    )


def comparable_reports(states: Iterable[ListedQueue]) -> list[ConsumerReport]:
    """Returns the reports of the consumers that a deploy should have reached. It leaves out those that are stopping,
    that ``find_old_code`` reports, or that belong to another project than the imported application."""
    assignments = registry.assignments()
    project = packages() if assignments else []
    reports = []
    for state in states:
        if assignments and state.queue not in assignments:
            continue
        for report in state.reports:
            is_foreign = bool(project and report.project) and set(project).isdisjoint(report.project)
            if not (report.stopping or report.old_code or is_foreign):
                reports.append(report)
    return reports


def describe_releases(reports: Iterable[ConsumerReport]) -> str:
    """Returns a sentence for each release, with its consumers."""
    consumers: dict[str, set[str]] = {}
    for report in reports:
        consumers.setdefault(report.release, set()).add(report.consumer)
    sentences = []
    for release, names in sorted(consumers.items()):
        label = f"Release {safe(release)}" if release else "A release without a name"
        sentences.append(f"{label} runs in {format_names(sorted(names))}.")
    return " ".join(sentences)
