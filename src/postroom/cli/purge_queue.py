"""Deletes the events that wait in a queue, or its dead letters. Events that consumers hold are not deleted."""

import sys
from typing import Any

from postroom.operate.formatting import counted
from postroom.operate.purge import purge, purge_dead

from .app_and_broker import broker_with_queue
from .input import confirmed


def add_arguments(parser: Any) -> None:
    parser.add_argument("name", metavar="Q", help="the queue")
    parser.add_argument("--dead", action="store_true", help="delete the queue's dead letters instead")
    parser.add_argument("--yes", action="store_true", help="do not ask for confirmation")


def run(args: Any) -> int:
    """Returns exit status 1 if the user does not confirm."""
    broker = broker_with_queue(args)
    noun = "dead letter" if args.dead else "event"
    figures = broker.figures(args.name)
    there = figures.dead if args.dead else figures.ready + (figures.delayed or 0)
    if not confirmed(f"Delete {counted(there, noun)} of {args.name}, for good?", args.yes):
        print("nothing was deleted", file=sys.stderr)
        return 1
    gone = purge_dead(broker, args.name) if args.dead else purge(broker, args.name)
    print(f"{counted(gone, noun)} of {args.name} deleted")
    if not args.dead and figures.delayed is None and broker.delayed():
        print("delayed events are not deleted, because RabbitMQ does not store them by queue: they will still arrive")
    return 0
