"""Idle queues add no statement to the list of problems or to an erasure."""

import sqlite3
import threading
from contextlib import closing

import pytest

from postroom import assign_queue
from postroom.base.text.matching import Value
from postroom.base.wire.message import Message, new_id
from postroom.brokers.connect import connect
from postroom.operate.events.erase import erase_value
from postroom.operate.health.problems import ProblemFinder
from testbed.waiting import TIMEOUT

pytestmark = pytest.mark.usefixtures("own_registry")


@pytest.mark.medium
@pytest.mark.parametrize(
    "operation",
    [
        lambda broker: ProblemFinder(broker).find(),
        lambda broker: erase_value(broker, Value("ada@example.com"), delete=True),
    ],
    ids=["problems", "erase"],
)
def test_idle_queues_cost_no_statements(operation, tmp_path, monkeypatch):
    statements = []
    real_connect = sqlite3.connect
    test_thread = threading.get_ident()

    def trace(statement):
        if threading.get_ident() == test_thread:
            statements.append(statement)

    def connect_with_trace(*args, **kwargs):
        connection = real_connect(*args, **kwargs)
        connection.set_trace_callback(trace)
        return connection

    def cost(queues):
        for number in queues:
            assign_queue(f"job{number}")(lambda _: None)
            broker.declare(f"job{number}")
        statements.clear()
        operation(broker)
        return len(statements)

    monkeypatch.setattr(sqlite3, "connect", connect_with_trace)
    with closing(connect(f"sqlite:///{tmp_path}/postroom.db")) as broker:
        # No worker runs, so nobody need be awaited.
        monkeypatch.setattr(type(broker), "reports", lambda *_, **__: [])
        broker.publish("job0", [Message(new_id(), b"{}", {}, 0.0)], 3600, TIMEOUT)
        few = cost(range(10))
        assert 0 < cost(range(10, 100)) <= 1.5 * few
