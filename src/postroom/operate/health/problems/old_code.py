"""Finds consumers whose reload has failed, was refused or hangs."""

import time
from collections import Counter
from collections.abc import Iterator, Sequence

from postroom.base.formatting import format_names, pluralize
from postroom.base.policy.checks import CheckState, Level
from postroom.base.policy.report import OldCode
from postroom.base.problem import Problem, with_errors
from postroom.operate.health.listing import ListedQueue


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
        f"a reload has left {pluralize(len(consumers), 'worker')} on the old code: {format_names(sorted(consumers))}"
    )
    since = time.time() - max(old_code.seconds for old_code in consumers.values())
    remedy = "postroom help old-code"
    problem = Problem(
        level=Level.CRITICAL,
        state=CheckState.OLD_CODE,
        subject="last deploy",
        what=description,
        remedy=remedy,
        count=len(consumers),
        since=since,
    )
    yield with_errors(problem, Counter(old_code.cause for old_code in consumers.values()))
