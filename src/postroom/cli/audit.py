"""Shows who has changed what with a command or in the dashboard, when and why. The latest change is last.

Entries are kept for 400 days, and on RabbitMQ for 7, but may be deleted much later. If a change cannot be recorded,
it is still made, and a warning says so.

Each JSON object has ``id``, ``at``, ``who``, ``via``, ``host``, ``action``, ``queue``, ``what``, ``reason`` and
``key``.
"""

import sys
from typing import Any

from postroom.base.formatting import format_duration, format_time
from postroom.base.text.printable import json_line, safe, show
from postroom.operate.events.audit import AuditEntry, audit_entries, audit_retention

from .app_and_broker import broker_for
from .input import positive
from .output import table

DEFAULT_COUNT = 50


def add_arguments(parser: Any) -> None:
    parser.add_argument(
        "name", metavar="Q", nargs="?", default="", help="only this queue's changes, without commands for all queues"
    )
    parser.add_argument("-n", metavar="N", type=positive, help=f"how many; {DEFAULT_COUNT} by default")
    parser.add_argument("--json", action="store_true", help="print one JSON object per change")


def run(args: Any) -> None:
    broker = broker_for(args)
    count = args.n or DEFAULT_COUNT
    latest = audit_entries(broker, count + 1, args.name)
    entries = latest[:count][::-1]
    if args.json:
        for entry in entries:
            show(json_line(entry))
    else:
        rows = [_format_row(entry) for entry in entries]
        text = table(("WHEN", "WHO", "WHERE", "WHAT", "WHY"), rows)
        show(text or f"no change is recorded in the last {format_duration(audit_retention(broker))}")
    if args.n is None and len(latest) > count:
        show("there are older changes; -n N shows more", file=sys.stderr)


def _format_row(entry: AuditEntry) -> list[str]:
    origin = f"{entry.via} on {entry.host}"
    change = f"{entry.what} (key {entry.key})" if entry.key else entry.what
    return [format_time(entry.at), safe(entry.who), safe(origin), safe(change), safe(entry.reason)]
