"""Stops starting the jobs of a queue on all machines, until you run resume. You can still enqueue jobs.

Running jobs finish, and the pause lasts across restarts. The warning about a forgotten pause names you and your
``--reason``.
"""

from typing import Any

from postroom.base.text.printable import show

from .app_and_broker import broker_with_queue
from .recording import add_reason, record
from .verbs import typed


def add_arguments(parser: Any) -> None:
    parser.add_argument("name", metavar="Q", help="the queue")
    add_reason(parser)


def run(args: Any) -> None:
    broker = broker_with_queue(args)
    broker.pause(args.name)
    record(broker, args, "pause", args.name, f"paused {args.name}")
    show(typed(f"{args.name} is paused; to go on: postroom resume {args.name}"))
