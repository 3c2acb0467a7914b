import time
from contextlib import closing

import pytest

from postroom.brokers.connect import connect
from postroom.extensions.flows.record import stored_in
from postroom.extensions.flows.waits import kind_of
from postroom.extensions.results.flow_rows import find_flow_rows
from postroom.extensions.results.states import FlowState
from postroom.operate.events import flows
from postroom.operate.health.problems.flows import find_overdue_flows
from tests.project import Project, eventually

WORKERS = """
from postroom import assign_queue, flow, notify_flow

@flow("orders")
def sell(run, number: int) -> None:
    run.wait_for("paid")
    if number == 0:
        run.wait_for("reviewed")

@assign_queue("payments")
def pay(order: str) -> None:
    notify_flow("orders", order, "paid")
"""


@pytest.mark.slow
def test_flows_that_wait_far_longer_than_usual_are_reported(local: Project, monkeypatch: pytest.MonkeyPatch) -> None:
    (local.folder / "shop" / "workers.py").write_text(WORKERS)
    local.ok("publish", "orders", stdin="".join(f"{number}\n" for number in range(14)))
    # Flows that resume at the same time may overwrite each other's samples, and this test needs all ten.
    consumer = local.start("worker", "--processes=1", "--threads=1")
    queues = ["orders", "orders.signals"]
    with closing(connect(local.broker)) as broker:

        def list_awaited() -> list[str]:
            return sorted(flow.notification for flow in flows.flows_by_state(broker, "orders", 20, ["waiting"]))

        try:
            eventually(lambda: list_awaited() == ["paid"] * 14, consumer)
            paid = flows.flows_by_state(broker, "orders", 10, ["waiting"])
            local.ok("publish", "payments", stdin="".join(f'"{flow.id}"\n' for flow in paid))
            eventually(lambda: flows.count_flows(broker, ["orders"], ["done"]) == {"orders": {"done": 9}}, consumer)
            eventually(lambda: list_awaited() == ["paid"] * 4 + ["reviewed"], consumer)
        finally:
            consumer.kill()
            consumer.communicate()
        assert find_overdue_flows(broker, queues) == []
        now = time.time()
        monkeypatch.setattr(time, "time", lambda: now + 7200)
        (problem,) = find_overdue_flows(broker, queues)
        monkeypatch.setattr("postroom.operate.health.problems.flows.overdue_waits", lambda ages, _: ages[:3])
        (partly,) = find_overdue_flows(broker, queues)
    assert problem.what.startswith("4 flows are waiting too long for the notification paid. The longest wait is 2 h")
    assert "more began" not in problem.what
    assert partly.what.endswith(". 1 more began to wait for it later.")


@pytest.mark.slow
@pytest.mark.parametrize(("timeout", "reported"), [(None, 0), (86_400, 1)])
def test_a_restarted_flow_without_a_timeout_is_idle(
    local: Project, monkeypatch: pytest.MonkeyPatch, timeout: int | None, reported: int
) -> None:
    loop = f'run.wait_for("paid", timeout={timeout})\n    run.restart(number)'
    (local.folder / "shop" / "workers.py").write_text(WORKERS.replace('run.wait_for("paid")', loop))
    local.ok("publish", "orders", stdin="1\n" * 14)
    consumer = local.start("process_queue", "--all")
    with closing(connect(local.broker)) as broker:
        stored = find_flow_rows(broker, "orders")
        assert stored is not None

        def turns() -> list[int]:
            records = [stored_in(row).record for _, row in stored.flows(FlowState.WAITING, 20)]
            return [record.turn for record in records if not record.can_resume]

        try:
            eventually(lambda: turns() == [0] * 14, consumer)
            waiting = flows.flows_by_state(broker, "orders", 20, ["waiting"])
            local.ok("publish", "payments", stdin="".join(f'"{flow.id}"\n' for flow in waiting))
            eventually(lambda: turns() == [1] * 14, consumer)
        finally:
            consumer.kill()
            consumer.communicate()
        now = time.time()
        monkeypatch.setattr(time, "time", lambda: now + 7200)
        assert len(find_overdue_flows(broker, ["orders", "orders.signals"])) == reported


@pytest.mark.medium
def test_rounds_and_ids_do_not_make_another_kind_of_wait() -> None:
    assert kind_of("resize#2@14") == kind_of("resize")
    assert kind_of("?paid-4711") == kind_of("?paid-01K9ZQ") != kind_of("?refunded-4711")
