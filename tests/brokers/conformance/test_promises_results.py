"""Tests the table in which flows store their checkpoints."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from postroom.brokers.base import Broker
from postroom.brokers.interface.storage import ResultsTable
from postroom.extensions.results.outcome_rows import OutcomeRows
from postroom.extensions.results.results import Results
from postroom.extensions.results.states import FlowState, ResultState, StepState
from tests.brokers.conformance.site import Site
from tests.cleaning import delete_expired_results

ADD = "INSERT INTO results VALUES ('', %s, %s, %s, 2, '', %s, 0, NULL)"
ALL = "SELECT item, body FROM results WHERE event = %s AND step = %s ORDER BY item"


def table(broker: Broker) -> ResultsTable:
    if broker.results is None:
        pytest.skip("its flows need the application's database")
    return broker.results


def test_all_threads_write_and_read_at_once(site: Site, broker: Broker, queue: str) -> None:
    results = table(broker)

    def add(item: int) -> list[int]:
        assert results(ADD, (queue, "a\0b", item, b"%d" % item), True) == 1
        return [number for number, _ in results(ALL, (queue, "a\0b"), False)]

    with ThreadPoolExecutor(16) as threads:
        seen = list(threads.map(add, range(200)))
    assert all(item in its for item, its in enumerate(seen)), "each thread sees what it has written"
    broker.close()
    assert [(item, bytes(body)) for item, body in results(ALL, (queue, "a\0b"), False)] == [
        (item, b"%d" % item) for item in range(200)
    ]


def test_a_wrong_statement_fails_alone(broker: Broker, queue: str) -> None:
    results = table(broker)

    def add(item: int) -> int:
        if item % 10 == 5:
            with pytest.raises(Exception, match="nothing"):
                results("INSERT INTO nothing VALUES (%s)", (item,), True)
            return 0
        return results(ADD, (queue, "a", item, b""), True)

    with ThreadPoolExecutor(16) as threads:
        assert sum(threads.map(add, range(100))) == 90


def test_what_was_kept_long_enough_is_deleted(broker: Broker, queue: str) -> None:
    results = Results(table(broker), queue)
    results.set_own("ended", FlowState.DONE, "", b"1", retention=-1)
    results.add("ended", "pay", 0, StepState.DONE, "", b"1")
    results.set_own("alive", FlowState.RUNNING, "", b"1")
    results.add("alive", "?paid", 1, StepState.DONE, "", b"1", retention=-1)
    results.add("never begun", "?paid", 1, StepState.DONE, "", b"1", retention=-1)
    results.add("never begun", "?paid", 2, StepState.DONE, "", b"1", retention=60)
    delete_expired_results(results.table)
    left = [
        (results.one(event) is not None, len(results.read_steps(event)))
        for event in ("ended", "alive", "never begun")
    ]
    assert left == [(False, 0), (True, 1), (False, 1)]


def test_a_burial_that_is_reported_late_keeps_a_newer_result(broker: Broker, queue: str) -> None:
    """The event was requeued and has finished before the process of ``on_buried`` got to it."""
    stored, died = OutcomeRows(table(broker), queue), time.time() - 1
    stored.set_own("requeued", ResultState.DONE, "", b"7", 60)
    stored.set_buried("requeued", b'"why"', died, 60)
    stored.set_own("published again", ResultState.DONE, "", b"7", 60)
    for event in ("published again", "dead"):
        stored.set_buried(event, b'"why"', time.time(), 60)
    assert [stored.one(event).body for event in ("requeued", "published again", "dead")] == [b"7", b'"why"', b'"why"']
