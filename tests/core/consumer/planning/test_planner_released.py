"""Queues run as they did in release 0.7, whose answers are in ``released_plans.txt``."""

from pathlib import Path

import pytest

from tests.core.consumer.planning.declarations import plan


def read_tables():
    """Yields the command and the rows of each table."""
    _legend, *tables = Path(__file__).with_name("released_plans.txt").read_text().split("\n$ ")
    for table in tables:
        command, _header, *lines = table.splitlines()
        rows = [[cell.strip() for cell in line.split("|")] for line in lines]
        yield pytest.param(command, rows, id=command)


def describe_plans(command, queues):
    """Returns the row of each queue, if one consumer serves them all."""
    rows = {}
    for number, pool in enumerate(plan(command, queues), start=1):
        for name, queue in pool.queues.items():
            rows[name] = [
                name,
                str(number),
                f"{pool.sizing} {pool.processes}x{pool.threads or '-'}",
                "exclusive" if queue.is_exclusive else "-",
                f"{queue.bounds.total} ({queue.bounds.executors}x{queue.bounds.per_executor})",
                queue.bottleneck.value,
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
