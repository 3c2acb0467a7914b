"""Runs retrying or scheduled jobs now. ``postroom peek Q --delayed`` lists their ids and errors.

``--all`` skips jobs that were only enqueued with a delay. Attempt counts are not reset.
"""

from typing import Any

from postroom.base.formatting import pluralize
from postroom.base.text.printable import show
from postroom.operate.events.interventions import retry_delayed_event, retry_failed_events

from .app_and_broker import broker_for
from .audit_entries import add_reason, record
from .cancel import for_each_id
from .errors import UsageError
lazy from .keys import show_closures, show_pause


def add_arguments(parser: Any) -> None:
    parser.add_argument("name", metavar="Q", help="the queue")
    parser.add_argument("ids", metavar="ID", nargs="*", help="the job's id, or its beginning")
    parser.add_argument(
        "--all", action="store_true", help="all that have failed, or wait for a limit or for newer code"
    )
    add_reason(parser)


def run(args: Any) -> int:
    """Makes the events due, and returns exit status 1 if any of them is not delayed."""
    if args.all == bool(args.ids):
        raise UsageError("which jobs? postroom retry takes ids or --all")
    broker = broker_for(args, args.name)
    if args.ids:

        def make_due(id: str) -> bool:
            if due := retry_delayed_event(broker, args.name, id):
                record(broker, args, "retry", args.name, f"made {id} of {args.name} due")
            return due

        status = for_each_id(args, broker, make_due, "is due", "is neither retrying nor scheduled")
        show_pause(broker, args.name)
        show_closures(broker, args.name)
        return status
    number = retry_failed_events(broker, args.name)
    record(broker, args, "retry", args.name, f"made {pluralize(number, 'job')} of {args.name} due")
    show(f"{pluralize(number, 'job')} of {args.name} {'is' if number == 1 else 'are'} due")
    show_pause(broker, args.name)
    show_closures(broker, args.name)
    return 0
