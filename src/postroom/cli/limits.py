"""Shows a queue's limits and its paused and held keys, or changes a limit without a deploy.

A change applies to all workers within seconds, and lasts until you give ``default``, which restores the declared
value. It needs SQLite or PostgreSQL.
"""

import math
from typing import Any

from postroom.base.formatting import format_duration, format_time
from postroom.base.text.printable import json_line, safe, show
from postroom.base.text.shell import shell_command
from postroom.base.wire.flow_queues import QueueRole, steps_queue
from postroom.core.queues.roles import role_of
from postroom.operate import limits
from postroom.operate.limits import KeyLimits, LimitValues, QueueLimits, describe_limit

from .app_and_broker import broker_for
from .audit_entries import add_reason, record
from .errors import UsageError
from .input import positive
from .keys import change_and_record
from .output import table
from .verbs import typed

DEFAULT_COUNT = 50


def add_arguments(parser: Any) -> None:
    parser.add_argument("name", metavar="Q", help="the queue")
    parser.add_argument("--key", metavar="K", help="show or change only this key, such as a customer's id")
    parser.add_argument("--limit", metavar="N", help="how many jobs of the key may run at a time, or default")
    parser.add_argument("--rate", metavar="R", help="how often a job of the key may start, such as 100/m, or default")
    parser.add_argument("--cost-rate", metavar="R", help="what the key's jobs may cost, such as 60000/m, or default")
    parser.add_argument("--total-limit", metavar="N", help="like --limit, for the whole queue")
    parser.add_argument("--total-rate", metavar="R", help="like --rate, for the whole queue")
    parser.add_argument(
        "--remove-unused", action="store_true", help="remove the limits and pauses that no longer fit the declaration"
    )
    parser.add_argument(
        "-n", metavar="N", type=positive, default=DEFAULT_COUNT, help=f"how many keys; {DEFAULT_COUNT} by default"
    )
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    add_reason(parser)


def run(args: Any) -> None:
    values = limits.parse_values(vars(args))
    if args.remove_unused and (values or args.key is not None):
        raise UsageError("--remove-unused concerns all keys: give it without a key, a limit or a rate")
    broker = broker_for(args, args.name)
    store = limits.require_controls(broker, args.name)
    key = None if args.key is None else limits.find_key(store, args.name, args.key)
    confirmation = change_and_record(broker, args, values) if values else ""
    if args.remove_unused:
        change = limits.remove_unused(store, args.name)
        record(broker, args, change.action, args.name, change.what)
        confirmation = change.what
    queue_limits = limits.read_limits(store, args.name, args.n, key)
    if args.json:
        show(json_line(queue_limits))
        return
    show(confirmation or _format_limits(queue_limits, closed_for=store.queue_closed_until(args.name) - store.now()))
    if role_of(args.name) is QueueRole.FLOW:
        command = shell_command(t"postroom limits {steps_queue(args.name)}")
        show(typed(f"its parallel steps have a queue of their own: {command}"))


def _format_limits(queue_limits: QueueLimits, closed_for: float) -> str:
    rows = []
    if queue_limits.declared_total is not None or queue_limits.changed_total != LimitValues():
        rows.append(
            [
                "the whole queue",
                *_cells(queue_limits.declared_total, queue_limits.changed_total),
                _queue_state(closed_for),
            ]
        )
    if queue_limits.declared_per_key is not None:
        rows.append(
            [f"each {queue_limits.key_fields or 'key'}", *_cells(queue_limits.declared_per_key, LimitValues()), ""]
        )
    rows += [
        [f"key {key.key!r}", *_cells(queue_limits.declared_per_key, key), _state(key)] for key in queue_limits.keys
    ]
    headings = ["FOR", "LIMIT", "RATE", "COST RATE", "STATE"]
    if not queue_limits.counts_costs:
        column = headings.index("COST RATE")
        for row in (headings, *rows):
            del row[column]
    lines = [table(headings, rows)]
    if queue_limits.declared_total is None:
        lines.append(f"no declaration of {safe(queue_limits.queue)} with limits or keys is known")
    if queue_limits.has_more_keys:
        lines.append("there are more keys; -n N shows more, and --key K shows one")
    if queue_limits.has_unused:
        command = typed(shell_command(t"postroom limits {queue_limits.queue} --remove-unused"))
        lines.append(
            f"some settings no longer fit the declaration, and have no effect. To remove them, run: {command}"
        )
    return "\n".join(filter(None, lines))


def _cells(declared: LimitValues | None, changed: LimitValues) -> list[str]:
    declared = declared or LimitValues()
    return [
        describe_limit(declared.limit, changed.limit),
        describe_limit(declared.rate, changed.rate),
        describe_limit(declared.cost_rate, changed.cost_rate),
    ]


def _queue_state(closed_for: float) -> str:
    if closed_for == math.inf:
        return "paused"
    return f"held for {format_duration(closed_for)}" if closed_for > 0 else ""


def _state(key: KeyLimits) -> str:
    states = []
    if key.paused_at is not None:
        states.append(f"paused since {format_time(key.paused_at)}")
    if key.held_for is not None:
        states.append(f"held for {format_duration(key.held_for)}")
    if key.unused:
        states.append(f"unused: {', '.join(key.unused)}")
    return "; ".join(states)
