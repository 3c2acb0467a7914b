"""How often a flow waits for the broker's table, and that this time does not count against its concurrency."""

import time
from contextlib import closing

import pytest

from postroom import AsyncRun, Run, flow
from postroom.base.databases.results_thread import ResultsThread
from postroom.core.runtime.attempt import current_attempt
from postroom.core.runtime.runtime import broker
from postroom.errors import BrokerError

STEP_SECONDS = 0.01
COMMIT_SECONDS = 0.3

attempts = []


class CountedTable:
    """Puts a thread like that of a real broker before a table. Each round trip takes ``seconds``."""

    def __init__(self, table):
        self.round_trips = 0
        self.seconds = 0.0
        self.thread = ResultsThread(self._run_batch, BrokerError, lambda: None)
        self._table = table

    def _run_batch(self, queries):
        self.round_trips += 1
        time.sleep(self.seconds)
        for query in queries:
            query.result = self._table(query.statement, query.values, query.changes)


@pytest.fixture
def table(postroom, monkeypatch):
    counted = CountedTable(broker().results)
    monkeypatch.setattr(broker(), "results", counted.thread)
    attempts.clear()
    with closing(counted.thread):
        yield counted


def work(number: int) -> None:
    attempts.append(current_attempt())
    time.sleep(STEP_SECONDS)


@pytest.mark.parametrize("steps", [0, 3])
def test_the_start_the_end_and_each_step_take_one_round_trip(postroom, table, steps):
    @flow
    def sell(run: Run) -> str:
        for number in range(steps):
            run.step(work, number)
        return "sold"

    flow_ids = sell.enqueue_many([()] * 5)
    postroom.drain()
    table_checks = 1
    assert table.round_trips == table_checks + 5 * (2 + steps)
    assert [sell.status(flow_id).result for flow_id in flow_ids] == ["sold"] * 5


def in_place(run: Run) -> None:
    time.sleep(STEP_SECONDS)
    run.step(work, 1)


async def awaited(run: AsyncRun) -> None:
    await run.step(work, 1)


def parallel(run: Run) -> None:
    run.each(work, [1])


@pytest.mark.slow
@pytest.mark.parametrize(("function", "sleeps"), [(in_place, 2), (awaited, 1), (parallel, 1)])
def test_an_attempt_reports_the_time_in_the_application_without_its_commits(postroom, table, function, sleeps):
    flow(function).enqueue()
    table.seconds = COMMIT_SECONDS
    postroom.drain()
    (attempt,) = attempts
    assert sleeps * STEP_SECONDS <= attempt.steps.application_seconds < COMMIT_SECONDS
