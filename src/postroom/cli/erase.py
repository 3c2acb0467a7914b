"""Erases stored data that contains a value, such as an email address, and says what it cannot reach.

The value matches as a whole, also within texts, ignoring case: ada@example.com does not match nada@example.com.
FIELD=VALUE matches that field, or that literal text. Without ``--yes``, the command first shows what it found.
``postroom search VALUE`` lists the jobs.

The exit status is 1 if a place could not be fully searched or erased. The JSON object has ``found`` or ``erased``
with the number for each place, ``left`` and ``never_reached``.
"""

import sys
from functools import partial
from typing import Any

from postroom.base.formatting import format_count, pluralize
from postroom.base.text.matching import Value
from postroom.base.text.printable import json_line, safe, show
from postroom.operate.events.erase import Erased, erase_as

from .app_and_broker import broker_for
from .audit_entries import add_reason, command_actor
from .input import confirmed
from .output import table


def add_arguments(parser: Any) -> None:
    parser.add_argument("value", metavar="VALUE", help="a whole value, or FIELD=VALUE")
    parser.add_argument("--dry-run", action="store_true", help="only show what would be erased")
    parser.add_argument("--yes", action="store_true", help="do not ask for confirmation")
    parser.add_argument("--json", action="store_true", help="print the result as one JSON object")
    add_reason(parser)


def run(args: Any) -> int:
    broker = broker_for(args)
    erase = partial(erase_as, command_actor(), broker, Value(args.value), reason=args.reason)
    if args.dry_run or not args.yes:
        report = erase(dry_run=True)
        if args.dry_run or not report.counts:
            return _show(report, args, "FOUND")
        show(_table(report, "FOUND"), file=sys.stderr)
        if not confirmed(f"Erase {pluralize(sum(report.counts.values()), 'item')} permanently?", yes=False):
            show("nothing was erased", file=sys.stderr)
            return 1
    return _show(erase(dry_run=False), args, "ERASED")


def _show(report: Erased, args: Any, head: str) -> int:
    if args.json:
        show(json_line({head.lower(): report.counts, "left": report.left, "never_reached": report.never_reached}))
    else:
        show(_table(report, head) or f"nothing was {head.lower()}")
        show("\n".join(["", *map(safe, report.left), report.never_reached]))
    return 1 if report.left else 0


def _table(report: Erased, head: str) -> str:
    rows = [(format_count(number), safe(place)) for place, number in report.counts.items()]
    return table((head, "PLACE"), rows, right=(0,))
