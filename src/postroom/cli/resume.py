"""Resumes a paused queue, or one that a job's ``Retry`` holds."""

from typing import Any

from postroom.base.text.printable import show

from .app_and_broker import broker_with_queue
from .recording import add_reason, record


def add_arguments(parser: Any) -> None:
    parser.add_argument("name", metavar="Q", help="the queue")
    add_reason(parser)


def run(args: Any) -> None:
    broker = broker_with_queue(args)
    broker.resume(args.name)
    record(broker, args, "resume", args.name, f"resumed {args.name}")
    show(f"{args.name} is resumed")
