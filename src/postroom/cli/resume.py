"""Resumes a paused queue."""

from typing import Any

from .app_and_broker import broker_with_queue


def add_arguments(parser: Any) -> None:
    parser.add_argument("name", metavar="Q", help="the queue")


def run(args: Any) -> None:
    broker_with_queue(args).resume(args.name)
    print(f"{args.name} is resumed")
