"""Stops the consumption of a queue on all machines, until you run resume. Publishing continues."""

from typing import Any

from .app_and_broker import broker_with_queue
from .verbs import typed


def add_arguments(parser: Any) -> None:
    parser.add_argument("name", metavar="Q", help="the queue")


def run(args: Any) -> None:
    broker_with_queue(args).pause(args.name)
    print(typed(f"{args.name} is paused; to go on: postroom resume {args.name}"))
