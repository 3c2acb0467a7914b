"""``--since`` and ``--until``, which select jobs by time."""

import sys
from typing import Any

from postroom.base.text.printable import show
from postroom.operate.events.time_range import InvalidTimeRange, TimeRange, parse_time_range

from .errors import UsageError


def add_time_range(parser: Any, subject: str) -> None:
    """Adds both options. ``subject`` says what they select, as in ``jobs that died``."""
    parser.add_argument(
        "--since",
        metavar="TIME",
        help=f"only {subject} at or after TIME: an age such as 2h, a local time such as '2027-01-02 22:00', "
        "or ISO 8601",
    )
    parser.add_argument("--until", metavar="TIME", help="the same, but before TIME")


def announce_time_range(args: Any) -> TimeRange:
    """Returns the range, and prints how it was understood: to stderr with ``--json``. Raises UsageError."""
    try:
        time_range = parse_time_range(args.since, args.until)
    except InvalidTimeRange as error:
        raise UsageError(str(error)) from None
    if time_range.is_bounded:
        show(time_range.describe("only jobs"), file=sys.stderr if args.json else sys.stdout, flush=True)
    return time_range
