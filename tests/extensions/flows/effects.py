"""Steps that record their effects, and helpers that run and requeue flows."""

from postroom import Bury, event_status, queue_json_publish
from postroom.brokers.interface.dead_letters import SweepAction
from postroom.core.runtime.runtime import broker

effects = []
broken = set()
"""The effects that fail for good."""


def do(effect):
    """Records the effect and returns it. Raises ``Bury`` if it is in ``broken``."""
    if effect in broken:
        raise Bury(f"{effect} is broken")
    effects.append(effect)
    return effect


def result_of(postroom, queue, payload=None):
    """Runs a flow to its end, and returns its result."""
    event = queue_json_publish(queue, payload)
    postroom.drain()
    status = event_status(queue, event)
    assert status.state == "done"
    return status.result


def requeue(queue):
    """Requeues the dead letters of the queue, which must have at least one."""
    assert broker().sweep_dead(queue, lambda _: SweepAction.REQUEUE)[SweepAction.REQUEUE]
