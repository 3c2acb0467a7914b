"""Deletes the jobs that wait in a queue, or its dead letters. Jobs that workers hold are not deleted.

Waiting and sleeping flows are deleted with the jobs, without compensation. The exit status is 1 if some
waiting jobs may be left.

After you have renamed or deleted a job or flow, ``--remove`` deletes its old queue with all its parts, jobs, dead
letters and unfinished flows. It refuses a queue that the application declares or a worker serves.
"""

import sys
from contextlib import suppress
from typing import Any

from postroom.base.formatting import pluralize
from postroom.base.text.printable import show
from postroom.brokers.interface.administration import IncompletePurge
from postroom.core.queues import registry
from postroom.errors import PostroomError
from postroom.operate.events.cancel import purge_dead_letters, purge_queue
from postroom.operate.queue_names import existing_figures, require_queue
lazy from postroom.operate.events.leftovers import find_leftovers, remove_leftovers

from .app_and_broker import application_for, broker_for
from .audit_entries import add_reason, record
from .errors import UsageError
from .input import confirmed


def add_arguments(parser: Any) -> None:
    parser.add_argument("name", metavar="Q", nargs="?", help="the queue")
    parser.add_argument("--all", action="store_true", help="every queue that the application declares")
    parser.add_argument("--dead", action="store_true", help="delete the queue's dead letters instead")
    parser.add_argument("--remove", action="store_true", help="delete the queue itself, with all that it holds")
    parser.add_argument("--yes", action="store_true", help="do not ask for confirmation")
    add_reason(parser)


def run(args: Any) -> int:
    if args.all == (args.name is not None):
        raise UsageError("name either one queue or --all")
    if args.remove:
        return _remove(args)
    if args.all:
        application_for(args)  # the broker may have the queues of other applications too
        broker = broker_for(args)
        queues = existing_figures(broker, sorted(queue.name for queue in registry.own_queues()))
    else:
        broker = broker_for(args)
        if args.dead or not broker.has_foreign_queue(args.name):
            require_queue(broker, args.name)
        queues = {args.name: broker.figures(args.name)}
    noun = "dead letter" if args.dead else "job"
    total = sum(figures.dead if args.dead else figures.ready + (figures.delayed or 0) for figures in queues.values())
    scope = pluralize(len(queues), "queue") if args.all else args.name
    amount = pluralize(total, noun)
    if not args.dead and any(figures.delayed is None for figures in queues.values()):
        amount += " and all delayed jobs"
    if not confirmed(f"Delete {amount} of {scope} permanently?", yes=args.yes):
        show("nothing was deleted", file=sys.stderr)
        return 1
    status = 0
    for name in queues:
        try:
            deleted_count = purge_dead_letters(broker, name) if args.dead else purge_queue(broker, name)
        except IncompletePurge as error:
            show(f"postroom: {error}", file=sys.stderr)
            deleted_count = error.deleted_count
            status = 1
        record(broker, args, "purge", name, f"deleted {pluralize(deleted_count, noun)} of {name}")
        show(f"{pluralize(deleted_count, noun)} of {name} deleted")
    return status


def _remove(args: Any) -> int:
    if args.all or args.dead:
        raise UsageError("--remove deletes one whole queue, so it cannot be combined with --all or --dead")
    broker = broker_for(args, args.name)
    leftovers = find_leftovers(broker, args.name)
    if not confirmed(f"Remove {leftovers} permanently?", yes=args.yes):
        show("nothing was deleted", file=sys.stderr)
        return 1
    try:
        remove_leftovers(broker, leftovers)
    except PostroomError:
        with suppress(PostroomError):
            record(broker, args, "purge", args.name, f"began to remove {leftovers}")
        raise
    record(broker, args, "purge", args.name, f"removed {leftovers}")
    show(f"removed {leftovers}")
    return 0
