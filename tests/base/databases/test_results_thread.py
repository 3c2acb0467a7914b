"""What the callers of one batch share."""

import asyncio
import threading
from contextlib import closing

from postroom.base.databases.results_thread import ResultsThread
from postroom.base.system.threads import on_new_loop
from postroom.errors import BrokerError
from testbed.waiting import TIMEOUT


def in_one_batch(calls):
    """Queues the calls while the thread is busy. Returns the statements that have run for them, and the answers."""
    busy, queued, statements = threading.Event(), threading.Event(), []

    def carry_out(queries):
        busy.set()
        assert queued.wait(TIMEOUT)
        for query in queries:
            statements.append(query.statement)
            query.result = int(query.statement != "obsolete") if query.changes else [query.values]
            query.error = ValueError() if query.statement == "wrong" else None

    async def call_all():
        first = asyncio.create_task(table.call_async("first", (), changes=False))
        assert await asyncio.to_thread(busy.wait, TIMEOUT)
        answers = asyncio.gather(*calls(table), return_exceptions=True)
        await asyncio.sleep(0)
        queued.set()
        await first
        return await answers

    with closing(ResultsThread(carry_out, lambda error: BrokerError("failed"), lambda: None)) as table:
        answers = on_new_loop(call_all, "callers")
    return statements[1:], answers


def test_identical_reads_run_once_and_identical_changes_do_not():
    calls = [("read", (1,), False), ("read", (2,), False), ("change", (1,), True)] * 2
    statements, answers = in_one_batch(lambda table: [table.call_async(*call) for call in calls])
    assert statements == ["read", "read", "change", "change"]
    assert answers == [[(1,)], [(2,)], 1] * 2


def test_a_read_that_cannot_be_shared_fails_instead_of_leaving_its_caller_waiting():
    _, (answer,) = in_one_batch(lambda table: [asyncio.wait_for(table.call_async("read", ([],), False), TIMEOUT)])
    assert isinstance(answer, BrokerError)


def test_a_check_follows_all_changes_and_answers_the_first_caller_that_has_changed_a_row():
    """The caller of an obsolete change may have reached its time limit, and then nobody would wake the flow."""
    changes = ["wrong", "obsolete", "third", "fourth"]
    statements, (failed, *answers) = in_one_batch(
        lambda table: [table.change_and_check_async((change, ()), ("check", (7,))) for change in changes]
    )
    assert statements == [*changes, "check"]
    assert isinstance(failed, BrokerError)
    assert answers == [(0, [(7,)]), (1, [(7,)]), (1, None)]
