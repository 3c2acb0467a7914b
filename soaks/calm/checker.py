"""The rules of a round without faults."""

import itertools
import re
from collections import Counter, defaultdict
from collections.abc import Iterator

from msgspec import Struct

from .plan import Plan

MAX_RATIO = 1.2
"""How many times as long as the quickest broker another may need."""
MAX_DELIVERIES = 1.5
"""How often RabbitMQ may deliver a job, on average."""
MAX_KEYED_RATIO = 1.4
"""``MAX_RATIO`` for RabbitMQ in rounds with keys, where a worker can choose only among the jobs that it holds."""

COMPLAINT = re.compile(r"^\S+ \S+ (warning|error|critical) |\b(WARNING|ERROR|CRITICAL)\b|Warning: |^Traceback ")
"""Matches a line of Postroom's log, of Celery's, or of Python itself."""


class Look(Struct):
    """What ``postroom check problems`` and ``postroom queues`` said while so many ``workers`` were running."""

    workers: int
    counted_workers: dict[str, int]
    alarm: str = ""
    waiting: int = 0
    dead: int = 0


class Outcome(Struct, kw_only=True):
    """What happened on one broker. ``starts`` and ``ends`` have the numbers of the jobs, in the order of time.
    ``seconds`` and ``deliveries`` are those of the plan's ``work``. ``looks`` were taken while the workers ran, and
    ``last_look`` after they had stopped."""

    starts: list[int]
    ends: list[int]
    seconds: float
    looks: list[Look]
    last_look: Look
    log: str = ""
    exit_statuses: list[int] = []
    deliveries: int | None = None


def check(plan: Plan, outcomes: dict[str, Outcome], *, judge_times: bool = True) -> dict[str, list[str]]:
    """Returns the violations, under keys such as ``rabbitmq: order``."""
    violations = defaultdict(list)
    for broker, outcome in outcomes.items():
        for rule, text in (*_check_runs(plan, outcome), *_check_reports(outcome)):
            violations[f"{broker}: {rule}"].append(text)
    for broker, figure, value, limit in measure(plan, outcomes):
        if value > limit and (judge_times or not figure.endswith("ratio")):
            violations[f"{broker}: {figure}"].append(f"{value:.2f} is more than {limit}")
    return dict(violations)


def measure(plan: Plan, outcomes: dict[str, Outcome]) -> Iterator[tuple[str, str, float, float]]:
    """Yields the broker, the name, the value and the limit of each figure."""
    quickest = min(outcome.seconds for outcome in outcomes.values())
    for broker, outcome in outcomes.items():
        prefix, max_ratio, max_deliveries = "", MAX_RATIO, MAX_DELIVERIES
        if plan.key and broker == "rabbitmq":
            prefix, max_ratio, max_deliveries = "keyed_", MAX_KEYED_RATIO, _max_keyed_deliveries(plan)
        if len(outcomes) > 1:
            yield broker, f"{prefix}ratio", outcome.seconds / quickest, max_ratio
        if outcome.deliveries is not None:
            yield broker, f"{prefix}deliveries", outcome.deliveries / len(plan.work), max_deliveries


def _max_keyed_deliveries(plan: Plan) -> int:
    """A worker may have prefetched a shard's whole backlog, which is delivered again when the shard moves. A shard
    may move once in any round. If the workers stop in turn, it may move from each of them to the next."""
    moves = plan.workers if plan.operation in ("restart", "replace") else 1
    return 1 + moves


def _check_runs(plan: Plan, outcome: Outcome) -> Iterator[tuple[str, str]]:
    calls = {call.number: call for call in (*plan.warm_up, *plan.work)}
    starts, ends = Counter(outcome.starts), Counter(outcome.ends)
    for number in calls:
        if starts[number] > 1 or ends[number] > 1:
            yield "run_once", f"job {number} has started {starts[number]} times and ended {ends[number]} times"
        if not ends[number]:
            yield "all_end", f"job {number} has not ended"
    if outcome.last_look.waiting:
        yield "all_end", f"{outcome.last_look.waiting} jobs are left in the queues"
    if outcome.last_look.dead:
        yield "dead_letters", f"there are {outcome.last_look.dead} dead letters"
    if outcome.deliveries is not None and outcome.deliveries < sum(call.number in starts for call in plan.work):
        yield "uncounted", f"more jobs have started than the {outcome.deliveries} that the proxy has seen"

    sequences = defaultdict(list)
    for number in outcome.starts:
        if plan.key == "order_by":
            sequences[calls[number].tenant].append(number)
        elif plan.keeps_order:
            sequences[None].append(number)
    for sequence in sequences.values():
        for earlier, later in itertools.pairwise(sequence):
            if earlier > later:
                yield "order", f"job {earlier} has started before job {later}"


def _check_reports(outcome: Outcome) -> Iterator[tuple[str, str]]:
    for line in filter(COMPLAINT.search, outcome.log.splitlines()):
        yield "warnings", line
    for status in filter(None, outcome.exit_statuses):
        yield "exit_status", f"a worker has exited with the status {status}"
    for look in outcome.looks:
        if look.alarm:
            yield "false_alarm", look.alarm
        for queue, count in look.counted_workers.items():
            if count != look.workers:
                yield "worker_count", f"{queue} has {look.workers} workers, but {count} are counted"
