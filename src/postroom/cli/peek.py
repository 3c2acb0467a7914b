"""Shows the jobs that wait in a queue, without running them.

With ``--delayed``, shows the jobs that are not due yet, soonest first, with their last errors.

On RabbitMQ the jobs are hidden from workers meanwhile, and those in shards are not shown. A job that was peeked at
twice may run in isolation, so do not peek repeatedly at urgent jobs.
"""

import time
from typing import Any

from postroom.base.formatting import (
    UNKNOWN,
    first_line,
    format_duration,
    format_payload,
    payload_fields,
    truncate,
    with_name,
)
from postroom.base.policy.failures import traceback_locations
from postroom.base.text.printable import json_line, safe, safe_lines, show
from postroom.base.wire import headers as h
from postroom.base.wire.event import event_of
from postroom.base.wire.message import Message
from postroom.base.wire.tenants import tenant_of

from .app_and_broker import broker_for
from .input import positive
from .output import TENANT, table

MAX_ERROR_LENGTH = 60  # characters, to leave room for the payload; --json shows the full error


def add_arguments(parser: Any) -> None:
    parser.add_argument("name", metavar="Q", help="the queue")
    parser.add_argument("-n", metavar="N", type=positive, default=10, help="how many; %(default)s by default")
    parser.add_argument("--delayed", action="store_true", help="show the jobs that are not due yet")
    parser.add_argument("--json", action="store_true", help="print one JSON object per job, with its headers")


def run(args: Any) -> None:
    broker = broker_for(args, args.name)
    if args.delayed:
        _show_delayed(args, broker.peek_delayed(args.name, args.n))
        return
    messages = broker.peek(args.name, args.n)
    if args.json:
        for message in messages:
            show(json_line(_fields(args.name, message)))
    else:
        rows = [_row(args.name, message) for message in messages]
        heads = ("ID", TENANT, "AGE", "ATTEMPT", "PAYLOAD")
        nothing = f"no job is ready in {args.name}; --delayed shows those that wait for a retry or for their time"
        show(table(heads, rows, right=(2, 3), fit=True) or nothing)


def _show_delayed(args: Any, events: list[tuple[float, Message]]) -> None:
    if args.json:
        for seconds, message in events:
            show(json_line({**_fields(args.name, message), "due": time.time() + seconds}))
    else:
        rows = [_delayed_row(args.name, seconds, message) for seconds, message in events]
        heads = ("ID", TENANT, "DUE IN", "ATTEMPT", "LAST ERROR", "PAYLOAD")
        show(table(heads, rows, right=(2, 3), fit=True) or f"no job of {args.name} is retrying or scheduled")
        tracebacks: dict[tuple[str, ...], str] = {}
        for _, message in events:
            if traceback := h.text(message.headers, h.TRACEBACK).rstrip():
                tracebacks.setdefault(
                    traceback_locations(traceback), f"\n{safe(message.id)}\n{safe_lines(traceback)}"
                )
        for traceback in tracebacks.values():
            show(traceback)


def _delayed_row(queue: str, seconds: float, message: Message) -> list[str]:
    error = truncate(first_line(h.text(message.headers, h.LAST_ERROR)), MAX_ERROR_LENGTH) or UNKNOWN
    return [
        _label(message),
        _tenant(message),
        format_duration(seconds),
        str(event_of(queue, message).attempt),
        error,
        format_payload(message.body),
    ]


def _label(message: Message) -> str:
    return with_name(message.id, h.name_of(message.headers))


def _tenant(message: Message) -> str:
    return str(tenant_of(message.headers))


def _fields(queue: str, message: Message) -> dict[str, Any]:
    event = event_of(queue, message)
    return {
        "id": event.id,
        "queue": queue,
        "tenant": _tenant(message),
        "attempt": event.attempt,
        "published": event.published,
        "headers": message.headers,
        **payload_fields(message),
    }


def _row(queue: str, message: Message) -> list[str]:
    event = event_of(queue, message)
    age = format_duration(max(0.0, time.time() - event.published))
    return [_label(message), _tenant(message), age, str(event.attempt), format_payload(message.body)]
