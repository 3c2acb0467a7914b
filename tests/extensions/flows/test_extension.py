"""A flow works whichever modules a process has imported, and costs other queues nothing."""

from postroom import Queue, Run, assign_queue, cancel_event, event_status, flow, notify_flow, queue_json_publish
from postroom.core.executor.executor import declaration_of, start_up
from postroom.core.executor.protocol import Start
from postroom.core.runtime import runtime
from postroom.extend import assignments
from postroom.testing.room import Room


def test_a_process_that_knows_only_the_queue_cancels_a_waiting_flow(postroom: Room) -> None:
    orders, shipped = Queue("orders", int), []
    web = runtime.current().copy()

    @flow(orders)
    def sell(run: Run, order: int) -> None:
        run.wait_for("paid")
        shipped.append(order)

    cancelled, kept = (queue_json_publish(orders, order) for order in (1, 2))
    postroom.drain()
    workers = runtime.swap(web)
    assert event_status(orders, cancelled).state == "waiting"
    assert cancel_event(orders, cancelled) is True
    runtime.swap(workers)
    for order in (cancelled, kept):
        notify_flow(orders, order, "paid")
    postroom.drain()
    assert shipped == [2]


def test_only_the_parallel_steps_of_a_flow_are_decoded_on_the_event_loop() -> None:
    assign_queue("dance.steps")(lambda event: None)
    flow("orders")(lambda run: None)
    queues = ["dance.steps", "orders", "orders.steps", "orders.signals"]
    assert [each for each in queues if declaration_of(assignments()[each]).policy.decodes_on_loop] == ["orders.steps"]


def test_only_the_dead_letters_of_flows_and_steps_need_a_second_process() -> None:
    assign_queue("mails")(lambda event: None)
    flow("orders")(lambda run: None)
    declared = start_up(Start("postroom", {}, [], foreground=False))
    assert ("orders" in declared.on_buried, "mails" in declared.on_buried) == (True, False)
    assert "postroom-step" in declared.on_buried_headers
