"""Changes a key for ``limits``, ``pause`` and ``resume``, and says what still keeps jobs from starting."""

import math
import sys
from collections.abc import Mapping
from typing import Any, Final

from postroom.base.policy.controls import Setting
from postroom.base.text.printable import safe, show
from postroom.base.text.shell import shell_command
from postroom.brokers.base import Broker
from postroom.operate import limits
lazy from postroom.operate.events.obstacles import describe_pause_of

from .audit_entries import record
from .verbs import typed

MAX_NAMED: Final = 5  # paused or held keys that a command lists


def change_and_record(broker: Broker, args: Any, values: Mapping[Setting, object]) -> str:
    """Changes ``--key`` or else the queue, and returns the lines that say what has changed."""
    store = limits.require_controls(broker, args.name)
    key = None if args.key is None else limits.find_key(store, args.name, args.key)
    changes = limits.change_limits(store, args.name, key, values)
    for change in changes:
        record(broker, args, change.action, args.name, change.what, key=key or "")
    return "\n".join(safe(change.naming(key)) for change in changes)


def resume_command(queue: str, key: str) -> str:
    return typed(shell_command(t"postroom resume {queue} --key {key}"))


def show_pause(broker: Broker, queue: str) -> None:
    """Warns if the jobs that a command has made due wait for a resume."""
    if pause := describe_pause_of(broker, queue):
        show(safe(pause), file=sys.stderr)


def show_closures(broker: Broker, queue: str) -> None:
    """Names the holds and the pauses of keys that remain in a queue, each with the command that ends it."""
    store = broker.controls
    if store is None:
        return
    if store.now() < store.queue_closed_until(queue) < math.inf:
        show(typed(f"the whole queue is still held; to resume: {shell_command(t'postroom resume {queue}')}"))
    states = {pause.key: "paused" for pause in limits.paused_keys(store, queue)}
    states |= dict.fromkeys(limits.read_holds(store, queue), "held")
    for key, state in list(states.items())[:MAX_NAMED]:
        show(safe(f"key {key!r} is still {state}; to resume: ") + resume_command(queue, key))
    if len(states) > MAX_NAMED:
        show(typed(f"more keys are paused or held: {shell_command(t'postroom limits {queue}')}"))
