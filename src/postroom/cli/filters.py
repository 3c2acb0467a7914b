"""The flags by which ``search``, ``dead`` and ``peek`` select jobs, and the query that they stand for."""

import sys
from typing import Any

from postroom.base.text.printable import show
from postroom.operate.events.query import SearchQuery
from postroom.operate.events.time_range import InvalidTimeRange, parse_time_range

from .errors import UsageError


def add_filters(parser: Any, *, timed_by: str) -> None:
    """Adds the flags. ``timed_by`` says which time ``--since`` and ``--until`` compare, as in ``died``."""
    parser.add_argument(
        "--name",
        dest="job_name",
        metavar="NAME",
        help="only jobs with this name, such as a Celery task's; * stands for any text. For a job that has its own "
        "queue, name that queue instead",
    )
    parser.add_argument("--error", metavar="TEXT", help="only jobs whose last error or reason contains TEXT")
    parser.add_argument(
        "--payload",
        metavar="TEXT",
        help="only jobs whose payload contains TEXT. An email address must match as a whole, and so must any TEXT "
        "to delete jobs",
    )
    parser.add_argument(
        "--since",
        metavar="TIME",
        help=f"only jobs that {timed_by} at or after TIME: an age such as 2h, a local time such as "
        "'2027-01-02 22:00', or ISO 8601",
    )
    parser.add_argument("--until", metavar="TIME", help="the same, but before TIME")


def has_filter(args: Any) -> bool:
    return any(value is not None for value in (args.job_name, args.error, args.payload, args.since, args.until))


def build_query(args: Any, *, deletes: bool = False) -> SearchQuery:
    """Returns the query for the flags, and prints how its times were understood: to stderr with ``--json``.
    ``deletes`` says whether the command will delete the jobs.

    Raises UsageError, also for an empty flag, so that an unset variable in a script does not select every job."""
    for flag, text in {"--name": args.job_name, "--error": args.error, "--payload": args.payload}.items():
        if text == "":
            raise UsageError(f"{flag} is empty: give it a text, or leave it out")
    try:
        time_range = parse_time_range(args.since, args.until)
    except InvalidTimeRange as error:
        raise UsageError(str(error)) from None
    if time_range.is_bounded:
        show(time_range.describe("only jobs"), file=sys.stderr if args.json else sys.stdout, flush=True)
    return SearchQuery(
        name=args.job_name or "",
        error=args.error or "",
        payload=args.payload or "",
        whole_payload=deletes,
        time_range=time_range,
    )


def describe_filters(query: SearchQuery) -> str:
    """Returns words that follow a noun, such as `` with 'timeout' in this period``, or an empty string."""
    words = ""
    if query.name:
        words += f" named {query.name!r}"
    if query.reads_contents:
        words += " with " + " and ".join(repr(text) for text in (query.error, query.payload) if text)
    if query.time_range.is_bounded:
        words += " in this period"
    return words
