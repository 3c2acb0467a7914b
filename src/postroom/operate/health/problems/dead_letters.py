"""Adds the errors and the names of a queue's dead letters to the problem that reports them."""

import time
from collections import Counter
from typing import Final

from msgspec import Struct, field, structs

from postroom.base.formatting import first_line
from postroom.base.policy.culprits import dominant_key
from postroom.base.policy.error_groups import error_example, signature
from postroom.base.policy.failures import MAX_ERRORS
from postroom.base.problem import Problem, with_cause, with_errors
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


class _DeadLetterSummary(Struct):
    """Counts a queue's dead letters by error, job name and step.

    Attributes:
        count: The number of dead letters that the queue had when they were read.
        read_at: The monotonic time at which reading began.
        read_duration: The seconds that reading took.
        first_died_at: The Unix time at which the first one became a dead letter.
    """

    count: int
    read_at: float
    read_duration: float = 0.0
    errors: Counter[str] = field(default_factory=Counter)
    examples: dict[str, str] = field(default_factory=dict)  # the latest error of each signature
    names: Counter[str] = field(default_factory=Counter)
    steps: Counter[str] = field(default_factory=Counter)
    first_died_at: float | None = None

    def add(self, letter: Message) -> SweepAction:
        step = h.step_of(letter.headers)
        reason = h.text(letter.headers, h.REASON)
        group = signature(reason, step)
        self.errors[group] += 1
        self.examples[group] = error_example(reason, step)
        self.steps[step] += 1
        if name := h.name_of(letter.headers):
            self.names[name] += 1
        self.first_died_at = self.first_died_at or h.moment(letter.headers, h.DIED)
        return SweepAction.KEEP


class DeadLetterSummaries:
    """Summarizes the dead letters of queues, and caches the summaries. It reads the letters as seldom as possible,
    because on RabbitMQ nobody else can read or requeue them meanwhile."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._summaries: dict[str, _DeadLetterSummary] = {}

    def explain(self, problem: Problem) -> Problem:
        """Returns a ``dead-letters`` problem with the errors and the job names of the letters."""
        if problem.count > MAX_READ:
            return problem
        try:
            summary = self._get_summary(problem.queue, problem.count)
        except BrokerError as error:
            return problem.followed_by(with_cause("The dead letters cannot be read.", first_line(str(error))))
        description = problem.what
        if summary.names:
            names = ", ".join(f"{number:,} of {safe(name)}" for name, number in summary.names.most_common(MAX_NAMES))
            if len(summary.names) > MAX_NAMES:
                names += " …"
            description += f" By job: {names}."
        if len(summary.errors) > 1:
            description += f" They have {len(summary.errors):,} different errors."
            highest_count = max(summary.errors.values())
            if highest_count > 1:
                description += f" The most frequent occurred {highest_count:,} times."
        unnamed_count = summary.errors.total() - summary.names.total()
        traits = {"name": dominant_key({**summary.names, "": unnamed_count}), "step": dominant_key(summary.steps)}
        common_traits = tuple((kind, value) for kind, value in traits.items() if value)
        problem = structs.replace(problem, what=description, since=summary.first_died_at, common=common_traits)
        return with_errors(problem, summary.errors)

    def examples(self, queue: str) -> dict[str, str]:
        """Returns an error for each of the most frequent signatures that ``explain`` has found in this queue."""
        summary = self._summaries.get(queue)
        if summary is None:
            return {}
        return {group: summary.examples[group] for group, _ in summary.errors.most_common(MAX_ERRORS)}

    def keep_only(self, queues: set[str]) -> None:
        """Drops the cached summaries of dead letters, except those of these queues."""
        self._summaries = {queue: summary for queue, summary in self._summaries.items() if queue in queues}

    def _get_summary(self, queue: str, count: int) -> _DeadLetterSummary:
        cached_summary = self._summaries.get(queue)
        now = time.monotonic()
        if cached_summary is not None:
            max_age = MAX_AGE
            if cached_summary.count != count:
                max_age = COOLDOWN_FACTOR * cached_summary.read_duration
            if now - cached_summary.read_at < max_age:
                return cached_summary
        if risk := self._broker.risk_of_sweeping(queue):
            raise BrokerError(risk)
        summary = _DeadLetterSummary(count, now)
        self._broker.sweep_dead(queue, summary.add)
        summary.read_duration = time.monotonic() - now
        self._summaries[queue] = summary
        return summary
