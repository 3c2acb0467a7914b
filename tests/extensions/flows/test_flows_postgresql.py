"""Flows that are executing while PostgreSQL, which also has their steps' writes, fails over or restarts."""

from contextlib import ExitStack
from functools import partial

import pytest

from postroom import Queue, Run, cancel_event, event_status, flow, list_flows, notify_flow
from postroom.core.runtime.runtime import override
from testbed.pgbouncer import PgBouncer
from testbed.postgres import Postgres, Replica
from testbed.proxy import Proxy
from tests.core.consumer.stage import Stage

pytestmark = [pytest.mark.postgres, pytest.mark.usefixtures("postgres_installed")]

CASES = {
    "within a step": "flows",
    "within an item": "flows",
    "within a worker": "flows",
    "within a child": "flows",
    "before a step": "flows",
    "before a drop": "flows",
    "before a sleep": "flows",
    "before the end": "flows",
    "within an async step": "async_flows",
    "within an async item": "async_flows",
}
"""The queue of each flow, by the place at which the fault finds it."""
PARALLEL_CASES = 4
UNFINISHED_EVENTS = "SELECT (SELECT count(*) FROM postroom.events) + (SELECT count(*) FROM postroom.delayed)"


@pytest.fixture
def stack():
    with ExitStack() as its:
        yield its


@pytest.fixture
def primary(stack):
    server = stack.enter_context(Postgres())
    server.create("shop")
    server.execute("CREATE TABLE effects (name text)", "shop")
    return server


@pytest.fixture
def replica(stack, primary):
    return stack.enter_context(Replica(primary))


@pytest.fixture
def stage(stack, primary, replica, tmp_path):
    """Returns a stage whose consumer knows both servers."""
    return start(stack, tmp_path, f"postgresql://postroom@127.0.0.1:{primary.port},127.0.0.1:{replica.port}/shop")


def start(stack, folder, url):
    override(broker=url)
    stage = Stage(folder, url)
    stack.callback(stage.end)
    stage.consumer("--all", app="tests.apps.failover")
    stage.until(lambda: "consuming" in stage.log())
    return stage


def fail_over(stage, primary, replica):
    primary.kill()
    replica.promote()
    stage.until(lambda: "the broker is back" in stage.log())


def start_flows(stage):
    """Returns the queues and ids of new flows, once all of them are about to write."""
    queues = {name: Queue(name, str) for name in set(CASES.values())}
    flows = [(queues[queue], *stage.publish(queue, case)) for case, queue in CASES.items()]
    stage.until(lambda: len(stage.ns("before")) == len(CASES))
    # A flow that is interrupted while it publishes its items publishes them again, and both copies may run.
    stage.until(lambda: sum(len(list_flows(queue, "waiting")) for queue in queues.values()) == PARALLEL_CASES)
    return flows


def let_write(stage):
    stage.open_gate("before")
    stage.until(lambda: len(stage.ns("after")) == len(CASES))


def finish(stage, flows, server):
    """Lets the flows end, and returns the writes that the server has."""
    stage.open_gate("after")
    stage.until(lambda: "the broker is back" in stage.log())
    stage.until(lambda: all(event_status(*each).state == "done" for each in flows))
    return sorted(server.value("SELECT array(SELECT name FROM effects)", "shop"))


@pytest.mark.parametrize("steps_end", ["during the outage", "after the outage"])
def test_a_failover_repeats_the_steps_that_the_replica_lacks(stage, primary, replica, steps_end):
    flows = start_flows(stage)
    replica.catch_up()
    replica.cut_off()
    let_write(stage)
    primary.kill()
    if steps_end == "during the outage":
        stage.open_gate("after")
    replica.promote()
    stage.until(lambda: "the broker is back" in stage.log())
    stage.open_gate("after")
    stage.until(lambda: replica.value(UNFINISHED_EVENTS, "shop") == 0)
    assert {event_status(*each).state for each in flows} == {"done"}
    assert finish(stage, flows, replica) == sorted(CASES)


def test_a_failover_behind_a_pooler_repeats_the_lost_steps(bouncer, stack, primary, replica, tmp_path):
    """The executors keep their connections to the pooler."""
    proxy = Proxy(primary.port)
    stack.callback(proxy.close)
    pooler = stack.enter_context(PgBouncer(proxy, "server_login_retry = 1"))
    stage = start(stack, tmp_path, pooler.address("shop"))
    flows = start_flows(stage)
    replica.catch_up()
    replica.cut_off()
    let_write(stage)
    replica.promote()
    proxy.redirect(replica.port)
    primary.kill()
    assert finish(stage, flows, replica) == sorted(CASES)


@pytest.mark.slow
def test_a_clean_restart_repeats_no_step(stack, primary, tmp_path):
    stage = start(stack, tmp_path, primary.address("shop"))
    flows = start_flows(stage)
    let_write(stage)
    primary.restart()
    assert finish(stage, flows, primary) == sorted(CASES)


@pytest.mark.slow
def test_a_burial_from_before_a_failover_fails_no_step(stage, primary, replica):
    flows = [(Queue("flows", str), *stage.publish("flows", "within a burial"))]
    stage.until(lambda: stage.ns("burying") and list_flows("flows", "waiting"))
    replica.catch_up()
    fail_over(stage, primary, replica)
    stage.open_gate("burial")
    stage.until(lambda: stage.ns("buried") or "is not a dead letter yet" in stage.log())
    stage.open_gate("before")
    assert finish(stage, flows, replica) == ["within a burial"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("signal", "state", "effect"),
    [
        pytest.param(partial(notify_flow, name="paid"), "done", "shipped", id="notification"),
        pytest.param(cancel_event, "unknown", "released", id="cancellation"),
    ],
)
def test_repeating_a_lost_signal_resumes_a_flow_without_a_timer(stage, primary, replica, signal, state, effect):
    payments = Queue("payments", str)

    @flow(payments)
    def await_payment(run: Run, order: str):
        """Declares the flow for this process. The consumer runs the one in ``tests.apps.failover``."""

    def end_flow(server):
        signal(payments, order)
        stage.until(lambda: server.value("SELECT array(SELECT name FROM effects)", "shop") == [effect])
        stage.until(lambda: event_status(payments, order).state == state)

    (order,) = stage.publish("payments", "order")
    stage.until(lambda: "is suspended" in stage.log() and stage.empty("payments"))
    replica.catch_up()
    replica.cut_off()
    end_flow(primary)
    fail_over(stage, primary, replica)
    # This stands for the flow's own deletion of its timer, if that reaches the new server.
    deletion = "WITH timers AS (DELETE FROM postroom.delayed RETURNING 1) SELECT count(*) FROM timers"
    assert replica.value(deletion, "shop") == 1
    assert event_status(payments, order).state == "waiting"
    end_flow(replica)


@pytest.mark.slow
def test_no_result_is_kept_for_an_event_that_a_failover_has_lost(stage, primary, replica):
    writes = Queue("writes", str)
    replica.catch_up()
    replica.cut_off()
    stage.open_gate("before")
    (lost,) = stage.publish("writes", "lost")
    stage.until(lambda: stage.ns("after"))
    fail_over(stage, primary, replica)
    # The queue runs one event at a time, so the lost one has ended when the later one has.
    assert finish(stage, [(writes, *stage.publish("writes", "later"))], replica) == ["later"]
    assert event_status(writes, lost).state == "unknown"
