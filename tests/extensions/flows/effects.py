"""Steps that record their effects, and what tests do to flows."""

from postroom import Bury, event_status, queue_json_publish
from postroom.brokers.interface.dead_letters import SweepAction
from postroom.core.runtime.runtime import broker

effects = []
broken = set()
"""The effects that fail for good."""


def do(what):
    if what in broken:
        raise Bury(f"{what} is broken")
    effects.append(what)
    return what


def result_of(postroom, queue, payload=None):
    """Runs a flow to its end, and returns its result."""
    event = queue_json_publish(queue, payload)
    postroom.drain()
    status = event_status(queue, event)
    assert status.state == "done"
    return status.result


def requeue(queue):
    assert broker().sweep_dead(queue, lambda _: SweepAction.REQUEUE)[SweepAction.REQUEUE]
