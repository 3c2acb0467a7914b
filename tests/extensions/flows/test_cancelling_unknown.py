"""Cancelling in a process that has not imported the queue, and so must ask the broker whether that is a flow."""

import pytest

from tests import forked
from tests.project import Project

CANCEL = """
import sqlite3
from postroom import Queue, cancel_event, configure

configure(broker="postgresql://127.0.0.1:1/shop", outbox="shop:connect")
cancel_event(Queue("orders"), "order-1", connection=sqlite3.connect(":memory:"))
"""


@pytest.mark.medium
def test_a_cancellation_that_might_miss_a_flow_is_refused(local: Project) -> None:
    environment = {name: value for name, value in local.environment.items() if not name.startswith("POSTROOM_")}
    done = forked.run(["-c", CANCEL], local.folder, environment)
    assert "order-1 is not cancelled, because this process cannot tell whether orders is a flow" in done.stderr
