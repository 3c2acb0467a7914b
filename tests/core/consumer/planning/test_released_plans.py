"""Queues run as they did in release 0.7, whose answers are in ``released_plans.txt``."""

from pathlib import Path

import pytest

from postroom.base.policy.startup import PoolFlags
from postroom.core.consumer.pool import placement
from tests.core.consumer.planning.declarations import declare


def read_tables():
    """Yields the command and the rows of each table."""
    _legend, *tables = Path(__file__).with_name("released_plans.txt").read_text().split("\n$ ")
    for table in tables:
        command, _header, *lines = table.splitlines()
        rows = [[cell.strip() for cell in line.split("|")] for line in lines]
        yield pytest.param(command, rows, id=command)


def describe_plans(command, queues):
    """Returns the row of each queue, if one consumer serves them all."""
    name, *words = command.split()
    given = {flag[2:].replace("-", "_"): int(value) for flag, value in zip(words[::2], words[1::2], strict=True)}
    flags = PoolFlags(cores=4, adapts=name == "worker", **given)
    planner = object.__new__(placement.Placement)
    planner._flags, planner._need_main_thread = flags, set()
    planner._shared_size, planner._resources = placement._shared_size(flags), placement.Resources(flags)
    rows = {}
    for number, (group, size) in enumerate(planner._groups([declare(queue) for queue in queues]), start=1):
        sizing = type(size).__name__.removesuffix("Size").lower()
        for queue in group:
            bounds = size.ceiling(queue)
            rows[queue.name] = [
                queue.name,
                str(number),
                f"{sizing} {size.processes}x{size.threads or '-'}",
                "exclusive" if size.is_adaptive and not queue.thread_safe else "-",
                f"{bounds.total} ({bounds.executors}x{bounds.per_executor})",
                size.first_bottleneck(queue).value,
            ]
    return [rows[queue] for queue in queues]


def describe_alone(command, queue):
    ((_queue, _pool, size, _isolation, bounds, _bottleneck),) = describe_plans(command, [queue])
    return f"{size}, {bounds}"


@pytest.mark.parametrize(("command", "rows"), list(read_tables()))
def test_queues_keep_their_released_pool_isolation_and_bounds(command, rows):
    queues = [row[0] for row in rows]
    assert describe_plans(command, queues) == [row[:-1] for row in rows]
    assert [describe_alone(command, queue) for queue in queues] == [row[-1] for row in rows]
