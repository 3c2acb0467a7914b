"""The planner's reasons, its table in the manual, and that nothing below it decides by API."""

import ast
from pathlib import Path

import pytest
from msgspec.structs import replace

from postroom.base.policy.startup import PoolFlags
from postroom.core.consumer.planning.plan import MoveReason, PoolReason, Sizing
from postroom.core.consumer.planning.planner import plan_move, plan_queues
from postroom.core.runtime.extension import QueuePolicy
from tests.core.consumer.planning.declarations import declare, plan
from tests.core.consumer.simulated import under_worker

ROOT = Path(__file__).resolve().parents[4]

COMMANDS = ["worker", "worker --processes 2 --threads 3"]
MANUAL_ROWS = {
    "a job, flow or Django task": "job",
    "an async job": "async job",
    "a scheduled job": "scheduled job",
    "`max_concurrency=4`": "job, max_concurrency=4",
    "`concurrency=4, processes=2`": "job, concurrency=4, processes=2",
    "`dedicated=True`": "job, dedicated=True",
    "`thread_safe=False`": "job, thread_safe=False",
    "an `assign_queue` function": "function",
    "a `Worker` class": "class",
    "such a class with `max_concurrency=4`": "class, max_concurrency=4",
    "Celery's tasks, with `prefork`": "Celery",
}

MODE_NAMES = {"adapts", "is_adaptive", "process_pool", "is_job", "requested_pool", "CELERY_PREFIX"}
"""Names that reveal the API or the way of sizing."""
MODE_EXPRESSIONS = (
    "declared_by",
    "DeclaredBy",
    "__module__",
    "Sizing",
    "AdaptiveSize",
    "FixedSize",
    "DeclaredSize",
)
"""These may be passed on, for example to word some advice, but not be compared."""


@pytest.mark.parametrize(
    ("command", "queue", "reason"),
    [
        ("worker", "job", PoolReason.DEFAULT),
        ("worker", "Celery", PoolReason.REQUESTED),
        ("worker", "job, dedicated=True", PoolReason.DEDICATED),
        ("worker --threads 3", "job, thread_safe=False", PoolReason.NOT_THREAD_SAFE),
        ("worker", "class, thread_safe=False", PoolReason.NOT_THREAD_SAFE),
    ],
)
def test_the_plan_says_why_a_queue_is_in_its_pool(command, queue, reason):
    assert find_pool(command, queue).queues[queue].reason is reason


@pytest.mark.parametrize("command", ["worker", "worker --processes 2", "worker --processes 2 --threads 3"])
@pytest.mark.parametrize(
    "queue",
    ["function", "async function", "class", "batch", "async batch", "bundled app", "function, dedicated=True"],
)
def test_a_handler_without_a_size_runs_one_event_at_a_time(command, queue):
    assert find_pool(command, queue).queues[queue].bounds.total == 1


@pytest.mark.parametrize(
    ("command", "queue", "executors", "per_executor"),
    [
        ("worker", "job, recycle_events=2", 4, 2),
        ("worker", "job, thread_safe=False, processes=3", 3, 1),
        ("worker", "Celery with 5 processes", 5, 1),
        ("worker", "Celery with 5 threads", 1, 5),
        ("worker --threads 3", "job", 4, 3),
        ("worker --processes 2", "async job", 1, 2),
        ("worker --processes 2 --threads 3", "job, recycle_events=2", 2, 2),
        ("worker --processes 2 --threads 3", "job, concurrency=5", 2, 3),
    ],
)
def test_options_and_flags_decide_how_jobs_are_spread_over_executors(command, queue, executors, per_executor):
    bounds = find_pool(command, queue).queues[queue].bounds
    assert (bounds.executors, bounds.per_executor) == (executors, per_executor)


def test_a_fixed_pool_starts_no_process_that_its_queues_cannot_use():
    (pool,) = plan("worker --processes 8", ["function", "class"])
    assert pool.processes == 2


@pytest.mark.parametrize(
    ("reason", "sizings"),
    [
        (MoveReason.CANNOT_START, [Sizing.ADAPTIVE]),
        (MoveReason.BLOCKS_LOOP, [Sizing.ADAPTIVE, Sizing.ADAPTIVE]),
        (MoveReason.NEEDS_MAIN_THREAD, [Sizing.DECLARED, Sizing.DECLARED]),
    ],
)
def test_the_reason_for_a_move_decides_the_new_pools(reason, sizings):
    pools = plan_move([declare("job"), declare("async job")], reason, PoolFlags())
    assert [pool.sizing for pool in pools] == sizings


def test_a_queue_that_needed_the_main_thread_keeps_its_pool_after_a_reload():
    queues = [declare("job")]
    moved_pools = plan_move(queues, MoveReason.NEEDS_MAIN_THREAD, PoolFlags())
    assert plan_queues(queues, PoolFlags(), need_main_thread={"job"}) == moved_pools


def test_a_job_that_is_not_thread_safe_stays_off_the_threads_of_celery():
    pool = find_pool("worker --concurrency 5", "job, thread_safe=False", neighbour="Celery with 5 threads")
    assert pool.threads == 1


@pytest.mark.parametrize(
    ("flags", "neighbour", "is_apart"),
    [
        (PoolFlags(concurrency=1), "job", True),
        (PoolFlags(processes=2, threads=3), "job", True),
        (PoolFlags(processes=2, threads=3), "function", False),
        (PoolFlags(concurrency=2), "Celery", True),
        (PoolFlags(processes=2, threads=3), "job, max_concurrency=5", False),
        (PoolFlags(concurrency=1), "async job", False),
        (PoolFlags(), "job", False),
    ],
)
def test_schedulers_get_one_process_only_if_other_queues_could_fill_the_pool(flags, neighbour, is_apart):
    names = ["scheduler", "another scheduler"]
    schedulers = [replace(declare("function"), name=name, policy=QueuePolicy(is_scheduler=True)) for name in names]
    pools = plan_queues([*schedulers, declare(neighbour)], flags)
    if is_apart:
        assert pools[:-1] == plan_queues([declare(neighbour)], flags)
        assert (list(pools[-1].queues), pools[-1].processes) == (names, 1)
    else:
        assert len(pools) == 1


@under_worker
def test_a_verbose_worker_logs_its_plan(simulated):
    simulated.consumer("plain", "--verbose")
    line = "plain runs up to 64 at a time, in a pool of adaptive size: nothing sets it apart"
    simulated.until(lambda: line in simulated.log())


def test_the_manual_has_the_planners_answers():
    assert format_table() in (ROOT / "docs/reference/workers.md").read_text()


@pytest.mark.medium
def test_nothing_below_the_planner_asks_for_the_api():
    core = ROOT / "src/postroom/core"
    questions = []
    for path in [*core.glob("consumer/**/*.py"), *core.glob("executor/*.py")]:
        if path.parent.name == "planning" or path == core / "consumer/queue_selection.py":  # The planner's input.
            continue
        for node in ast.walk(ast.parse(path.read_text())):
            if asks_for_mode(node):
                questions.append(f"{path.relative_to(core)}:{node.lineno}: {ast.unparse(node)}")
    assert questions == []


def find_pool(command, queue, neighbour="Django task"):
    return next(pool for pool in plan(command, [queue, neighbour]) if queue in pool.queues)


def format_table():
    lines = ["| declaration | " + " | ".join(f"`{command}`" for command in COMMANDS) + " |", "|---|---|---|"]
    for label, queue in MANUAL_ROWS.items():
        cells = [format_cell(command, queue) for command in COMMANDS]
        lines.append(f"| {label} | {' | '.join(cells)} |")
    return "\n".join(lines) + "\n\n"


def format_cell(command, queue):
    pool = find_pool(command, queue)
    queue_plan = pool.queues[queue]
    text = str(queue_plan.bounds.total)
    if queue_plan.is_elastic:
        text = f"up to {text}"
    if queue_plan.is_exclusive or len(pool.queues) == 1:
        text += ", apart"
    return text


def asks_for_mode(node):
    match node:
        case ast.Name(id=name) | ast.Attribute(attr=name) | ast.arg(arg=name) | ast.Constant(value=str(name)):
            return name in MODE_NAMES
        case (
            ast.Compare()
            | ast.MatchValue()
            | ast.Call(func=ast.Name(id="isinstance") | ast.Attribute(attr="startswith"))
        ):
            source = ast.unparse(node)
            return any(expression in source for expression in MODE_EXPRESSIONS)
    return False
