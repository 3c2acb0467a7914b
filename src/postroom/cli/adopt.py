"""Runs the jobs, flows and schedules that are held back in a copy of a database, or discards them.

Workers start nothing from a copy that has unfinished work from its original. Adopt that work only if this database
has replaced the original.
"""

import sys
from typing import Any

from postroom.base.text.printable import show
from postroom.brokers.base import Broker
lazy from postroom.core.queues import registry
lazy from postroom.core.queues.ownership import adopt_queues, find_foreign_queues
lazy from postroom.core.queues.project import packages
lazy from postroom.operate.held_back import count_held_back, release_held_back

from .app_and_broker import application_for, broker_for
from .audit_entries import add_reason, record
from .input import confirmed


def add_arguments(parser: Any) -> None:
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument(
        "--discard", action="store_true", help="delete all unfinished work, and disable the admin's schedules"
    )
    choice.add_argument(
        "--queues", action="store_true", help="instead, take the application's queues over from another project"
    )
    add_reason(parser)


def run(args: Any) -> None:
    if args.queues:
        application_for(args)
        _adopt_queues(broker_for(args), args)
    else:
        _release_work(broker_for(args), args)


def _release_work(broker: Broker, args: Any) -> None:
    counts = count_held_back(broker)
    if not counts:
        show("nothing is held back")
        return
    summary = ", ".join(f"{kind}: {count:,}" for kind, count in sorted(counts.items()))
    if args.discard:
        show(f"discarding {summary}", flush=True)
        if sys.stdin.isatty() and not confirmed("Delete this work permanently?", yes=False):
            return
    release_held_back(broker, discard=args.discard)
    verb = "discarded" if args.discard else "adopted"
    record(broker, args, "adopt", "", f"{verb} what was held back ({summary})")
    show(verb if args.discard else f"{verb} {summary}")


def _adopt_queues(broker: Broker, args: Any) -> None:
    queues = find_foreign_queues(broker, registry.assignments(), packages())
    if not queues:
        show("no queue of this application belongs to another project")
        return
    adopt_queues(broker, queues, packages())
    for queue in queues:
        record(broker, args, "adopt", queue, f"adopted {queue}")
        show(f"{queue} belongs to this project")
    show("restart the workers of both projects")
