"""A change of a flow's state stores what belongs to it, and nothing that must follow a write which has failed."""

import time
from contextlib import closing

import pytest

from postroom.brokers.connect import connect
from postroom.errors import BrokerError
from postroom.extensions.results.argument_hashes import ARGUMENTS
from postroom.extensions.results.flow_changes import FlowChange
from postroom.extensions.results.results import ADD, ResultRow, Results
from postroom.extensions.results.states import FlowState, StepState

pytestmark = pytest.mark.parametrize(
    "project", ["sqlite", pytest.param("postgresql", marks=pytest.mark.postgres)], indirect=True
)

RUNNING = ResultRow("", 0, FlowState.RUNNING, "runner", b"{}", 1.0)
DONE = ResultRow("", 0, FlowState.DONE, "runner", b"7", 2.0)


@pytest.fixture
def rows(project):
    with closing(connect(project.broker)) as broker:
        yield Results(broker.results, "shop")


def change(rows, before, after):
    version = None if before is None else (before.at, before.source)
    return FlowChange(rows.table, "shop", "order", version, after, retention=60)


def test_a_claim_returns_the_rows_after_its_commit(rows):
    rows.add("order", "?paid", 1, StepState.DONE, "", b"1", at=5.0)
    expected_rows = {RUNNING, ResultRow("?paid", 1, StepState.DONE, "", b"1", 5.0)}
    for is_first in (True, False):
        is_stored, found_rows = change(rows, None, RUNNING).store_and_read()
        assert (is_stored, set(found_rows)) == (is_first, expected_rows)


def test_only_the_end_that_is_stored_deletes_the_steps(rows):
    assert change(rows, None, RUNNING).store()
    rows.add("order", "charge", 0, StepState.DONE, "", b"1")
    # Another writer may have chosen the same version as the one that loses.
    taken_over = ResultRow("", 0, FlowState.RUNNING, "another runner", b"{}", DONE.at)
    assert change(rows, RUNNING, taken_over).store()

    assert not change(rows, RUNNING, DONE).store_end("early", b"null")
    assert [row.step for row in rows.read_steps("order")] == ["charge"]

    assert change(rows, taken_over, DONE).store_end("late", b"null")
    assert rows.read_rows("order") == [DONE]
    assert rows.one("order", ARGUMENTS).source == "late"


def test_no_change_runs_after_one_that_has_failed(rows):
    def add(step):
        return ADD, ("shop", "order", None, step, 0, 0, "", b"1", time.time())

    with pytest.raises(BrokerError):
        rows.table.run_in_order([add("first"), ("DELETE FROM results WHERE no_column = 1", ()), add("third")])
    assert rows.one("order", "third") is None
