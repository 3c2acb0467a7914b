"""Adds the errors and the names of a queue's dead letters to the problem that reports them."""

import time
from collections import Counter
from typing import Final

from msgspec import Struct, field, structs

from postroom.base.formatting import first_line
from postroom.base.policy.culprits import dominant_key
from postroom.base.policy.error_groups import error_example, signature
from postroom.base.policy.failures import MAX_ERRORS
from postroom.base.problem import Problem, with_errors
from postroom.base.text.printable import safe
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.brokers.base import Broker
from postroom.brokers.interface.dead_letters import SweepAction
from postroom.errors import BrokerError

MAX_READ: Final = 10_000
"""The number of dead letters up to which they are read."""
MAX_NAMES: Final = 5
MAX_AGE: Final = 300.0
"""Seconds after which the letters are read again, although their number is the same."""
COOLDOWN_FACTOR: Final = 20
"""The letters are not read again for this multiple of the time that reading them took."""


class _Summary(Struct):
    """``count`` dead letters, read ``at`` this monotonic time in ``took`` seconds."""

    count: int
    at: float
    took: float = 0.0
    errors: Counter[str] = field(default_factory=Counter)
    examples: dict[str, str] = field(default_factory=dict)  # the latest error of each signature
    names: Counter[str] = field(default_factory=Counter)
    steps: Counter[str] = field(default_factory=Counter)
    first: float | None = None

    def add(self, letter: Message) -> SweepAction:
        step = h.step_of(letter.headers)
        reason = h.text(letter.headers, h.REASON)
        group = signature(reason, step)
        self.errors[group] += 1
        self.examples[group] = error_example(reason, step)
        self.steps[step] += 1
        if name := h.name_of(letter.headers):
            self.names[name] += 1
        self.first = self.first or h.moment(letter.headers, h.DIED)
        return SweepAction.KEEP


class DeadLetterSummaries:
    """Reads dead letters as seldom as possible: on RabbitMQ, nobody else can read or requeue them meanwhile."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._summaries: dict[str, _Summary] = {}

    def explain(self, problem: Problem) -> Problem:
        if problem.count > MAX_READ:
            return problem
        try:
            summary = self._summary(problem.queue, problem.count)
        except BrokerError as error:
            return structs.replace(problem, what=f"{problem.what}; they cannot be read: {first_line(str(error))}")
        what = problem.what
        if summary.names:
            names = ", ".join(f"{number:,} of {safe(name)}" for name, number in summary.names.most_common(MAX_NAMES))
            what += f" ({names}{' …' if len(summary.names) > MAX_NAMES else ''})"
        if len(summary.errors) > 1:
            what += f", with {len(summary.errors):,} different errors"
            if (most := max(summary.errors.values())) > 1:
                what += f", one of them {most:,} times"
        unnamed = summary.errors.total() - summary.names.total()
        shared = ("name", dominant_key({**summary.names, "": unnamed})), ("step", dominant_key(summary.steps))
        common = tuple((kind, value) for kind, value in shared if value)
        return with_errors(structs.replace(problem, what=what, since=summary.first, common=common), summary.errors)

    def examples(self, queue: str) -> dict[str, str]:
        """Returns an error for each of the most frequent signatures that ``explain`` has found in this queue."""
        summary = self._summaries.get(queue)
        if summary is None:
            return {}
        return {group: summary.examples[group] for group, _ in summary.errors.most_common(MAX_ERRORS)}

    def keep_only(self, queues: set[str]) -> None:
        """Drops the cached summaries of dead letters, except those of these queues."""
        self._summaries = {queue: summary for queue, summary in self._summaries.items() if queue in queues}

    def _summary(self, queue: str, count: int) -> _Summary:
        known, now = self._summaries.get(queue), time.monotonic()
        if known and now - known.at < (MAX_AGE if known.count == count else COOLDOWN_FACTOR * known.took):
            return known
        if risk := self._broker.risk_of_sweeping(queue):
            raise BrokerError(risk)
        summary = _Summary(count, now)
        self._broker.sweep_dead(queue, summary.add)
        summary.took = time.monotonic() - now
        self._summaries[queue] = summary
        return summary
