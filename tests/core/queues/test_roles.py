"""A queue's role comes from its declaration, and from its name only if it has none."""

import msgspec
import pytest

from postroom import Queue, Run, assign_queue, flow
from postroom.base.wire.flow_queues import QueueRole
from postroom.core.executor.executor import declaration_of
from postroom.core.executor.protocol import QueueDeclaration
from postroom.core.queues.registry import assignments
from postroom.core.queues.roles import has_flows, owning_queue, role_of


@pytest.fixture
def declared():
    @flow("orders")
    def order(run: Run, number: int): ...

    @assign_queue("wizard.steps")
    def take_step(event): ...

    Queue("traffic.signals")


@pytest.mark.parametrize(
    ("queue", "role", "owner"),
    [
        ("orders", QueueRole.FLOW, "orders"),
        ("orders.steps", QueueRole.STEPS, "orders"),
        ("orders.signals", QueueRole.SIGNALS, "orders"),
        ("wizard.steps", QueueRole.JOB, "wizard.steps"),
        ("traffic.signals", QueueRole.JOB, "traffic.signals"),
        ("undeclared", QueueRole.JOB, "undeclared"),
        ("undeclared.steps", QueueRole.STEPS, "undeclared"),
        ("undeclared.signals", QueueRole.SIGNALS, "undeclared"),
    ],
)
def test_the_declaration_decides_before_the_name(declared, queue, role, owner):
    assert role_of(queue) is role
    assert owning_queue(queue) == owner


def test_an_undeclared_flow_is_known_by_its_queue_of_signals(declared):
    existing = {"undeclared.signals", "traffic.signals"}
    queues = "orders", "undeclared", "traffic", "wizard"
    assert [queue for queue in queues if has_flows(queue, existing)] == ["orders", "undeclared"]


def test_the_consumer_gets_the_role(declared):
    sent = msgspec.to_builtins(declaration_of(assignments()["orders.steps"]))
    assert msgspec.convert(sent, QueueDeclaration).role is QueueRole.STEPS
