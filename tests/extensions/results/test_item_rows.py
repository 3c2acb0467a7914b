"""Items that finish at the same time, in any order and on several connections, always wake their flow."""

import asyncio
import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from postroom.base.wire.step_key import StepKey
from postroom.brokers.connect import connect
from postroom.extensions.results.flow_rows import FlowRows
from postroom.extensions.results.item_rows import ItemRows, is_complete
from postroom.extensions.results.states import StepState
from tests import long_runs

pytestmark = pytest.mark.parametrize(
    "project", ["sqlite", pytest.param("postgresql", marks=pytest.mark.postgres)], indirect=True
)


@pytest.fixture
def tables(project):
    with closing(connect(project.broker)) as first, closing(connect(project.broker)) as second:
        yield first.results, second.results


def start_step(table, flow, count):
    """Stores the checkpoint of a parallel step, and returns the keys of its items."""
    FlowRows(table, "books").add(flow, "parse", 0, StepState.STARTED, "seed", b"%d" % count)
    return [StepKey("books", flow, "parse", item, count, "seed") for item in range(1, count + 1)]


def add(table, key):
    return ItemRows(key).add(table, StepState.DONE, "", b"1")


def add_in_threads(tables, keys):
    with ThreadPoolExecutor(16) as threads:
        return list(threads.map(lambda key: add(tables[key.item % 2], key), keys))


def add_in_tasks(tables, keys):
    async def add_all():
        coroutines = (ItemRows(key).add_async(tables[key.item % 2], StepState.DONE, "", b"1") for key in keys)
        return await asyncio.gather(*coroutines)

    with ThreadPoolExecutor(1) as thread:  # Playwright may be running a loop on this thread.
        return thread.submit(asyncio.run, add_all()).result()


@pytest.mark.slow
@pytest.mark.parametrize("add_all", [add_in_threads, add_in_tasks])
def test_the_last_items_wake_the_flow_and_no_earlier_one_does(tables, add_all):
    dice = random.Random(1)
    for flow in map(str, range(long_runs.size(12, 100))):
        keys = start_step(tables[0], flow, dice.choice([1, 2, 3, 16, 64, 65, 130]))
        dice.shuffle(keys)
        late_count = dice.randint(1, min(len(keys), 8))
        assert set(add_all(tables, keys[late_count:])) <= {(True, False)}
        assert not is_complete(tables[0], "books", flow, "parse", len(keys))
        assert [key for key in keys if ItemRows(key).is_awaited(tables[0])] == keys[:late_count]

        added, wakes = zip(*add_all(tables, keys[:late_count]), strict=True)
        assert all(added)
        assert any(wakes)
        assert is_complete(tables[0], "books", flow, "parse", len(keys))
        assert add(tables[0], keys[-1]) == (False, True), "a redelivered item makes up for a wake-up that was lost"


def test_an_item_that_a_requeue_has_deleted_is_missing_again(tables):
    table, _ = tables
    first, second, third = start_step(table, "flow", 3)
    ItemRows(third).add(table, StepState.FAILED, "", b"1")
    FlowRows(table, "books").forget_failed_items("flow", "parse")
    for key in (first, second):
        add(table, key)
    assert not is_complete(table, "books", "flow", "parse", 3)
    assert add(table, third) == (True, True)
