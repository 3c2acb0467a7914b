"""Shows the jobs that wait in a queue, without running them.

With ``--delayed``, shows the jobs that are not due yet, soonest first, with their last errors. The filters are those
of ``postroom search``.

On RabbitMQ the jobs are hidden from workers meanwhile, and those in shards are not shown. A job that was peeked at
twice may run in isolation, so do not peek repeatedly at urgent jobs.
"""

import sys
import time
from typing import Any

from msgspec import structs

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
from postroom.base.wire.message import Message
from postroom.base.wire.states import EventState
from postroom.operate.events.hits import SearchHit
from postroom.operate.events.search import peek_events

from .app_and_broker import broker_for
from .filters import add_filters, build_query, describe_filters
from .input import positive
from .output import TENANT, table

MAX_ERROR_LENGTH = 60  # characters, to leave room for the payload; --json shows the full error
TIMEOUT = 10.0  # seconds for which a large queue is read to find the jobs that match a filter


def add_arguments(parser: Any) -> None:
    parser.add_argument("name", metavar="Q", help="the queue")
    parser.add_argument("-n", metavar="N", type=positive, default=10, help="how many; %(default)s by default")
    parser.add_argument("--delayed", action="store_true", help="show the jobs that are not due yet")
    add_filters(parser, timed_by="were enqueued (retrying ones: first failed)")
    parser.add_argument("--json", action="store_true", help="print one JSON object per job, with its headers")


def run(args: Any) -> None:
    state = EventState.DELAYED if args.delayed else EventState.READY
    query = structs.replace(build_query(args), queue=args.name, queues=(args.name,), states=(state,))
    result = peek_events(broker_for(args, args.name), query, args.n, TIMEOUT)
    no_job = f"no job{describe_filters(query)}"
    if args.json:
        for hit in result.hits:
            show(json_line(_fields(hit)))
    elif args.delayed:
        _show_delayed(result.hits, f"{no_job} of {args.name} is retrying or scheduled")
    else:
        advice = "--delayed shows those that wait for a retry or for their time"
        _show_ready(result.hits, f"{no_job} is ready in {args.name}; {advice}")
    for gap in result.unusual_gaps:
        show(safe(gap), file=sys.stderr)


def _show_ready(hits: list[SearchHit], nothing: str) -> None:
    rows = []
    for hit in hits:
        age = format_duration(max(0.0, time.time() - (hit.published or 0.0)))
        rows.append([with_name(hit.id, hit.name), hit.tenant, age, str(hit.attempt), format_payload(hit.body or b"")])
    show(table(("ID", TENANT, "AGE", "ATTEMPT", "PAYLOAD"), rows, right=(2, 3), fit=True) or nothing)


def _show_delayed(hits: list[SearchHit], nothing: str) -> None:
    heads = ("ID", TENANT, "DUE IN", "ATTEMPT", "LAST ERROR", "PAYLOAD")
    show(table(heads, [_delayed_row(hit) for hit in hits], right=(2, 3), fit=True) or nothing)
    tracebacks: dict[tuple[str, ...], str] = {}
    for hit in hits:
        if traceback := h.text(hit.headers, h.TRACEBACK).rstrip():
            tracebacks.setdefault(traceback_locations(traceback), f"\n{safe(hit.id)}\n{safe_lines(traceback)}")
    for traceback in tracebacks.values():
        show(traceback)


def _delayed_row(hit: SearchHit) -> list[str]:
    due_in = format_duration(max(0.0, (hit.at or 0.0) - time.time()))
    error = truncate(first_line(hit.error), MAX_ERROR_LENGTH) or UNKNOWN
    return [with_name(hit.id, hit.name), hit.tenant, due_in, str(hit.attempt), error, format_payload(hit.body or b"")]


def _fields(hit: SearchHit) -> dict[str, Any]:
    message = Message(hit.id, hit.body or b"", hit.headers, hit.published or 0.0)
    fields = {
        "id": hit.id,
        "queue": hit.queue,
        "tenant": hit.tenant,
        "attempt": hit.attempt,
        "published": hit.published,
        "headers": hit.headers,
        **payload_fields(message),
    }
    if hit.state == EventState.DELAYED:
        fields["due"] = hit.at
    return fields
