"""The arguments by which ``pause`` and ``resume`` name a queue, a group, a key or all queues."""

from typing import Any

from postroom.base.text.shell import shell_command
from postroom.base.wire.reserved_names import ALL_QUEUES
from postroom.brokers.base import Broker
lazy from postroom.operate.queue_names import require_queues

from .audit_entries import add_reason
from .errors import UsageError
from .verbs import typed


def add_target(parser: Any, all_help: str) -> None:
    parser.add_argument("name", metavar="Q", nargs="?", help="the queue, or a group of the application")
    parser.add_argument("--all", action="store_true", help=all_help)
    parser.add_argument("--key", metavar="K", help="only this key of the queue, such as a customer's id")
    add_reason(parser)


def target_name(args: Any) -> str:
    """Returns the name of the queue or group, or ``ALL_QUEUES``. Raises UsageError."""
    if args.all and (args.name is not None or args.key is not None):
        raise UsageError("--all concerns every queue: give it without a queue or a key")
    if not args.all and args.name in (None, ALL_QUEUES):
        raise UsageError("which queue? Name a queue or a group, or give --all")
    return ALL_QUEUES if args.all else str(args.name)


def find_queues(broker: Broker, args: Any) -> list[str]:
    return [ALL_QUEUES] if args.all else require_queues(broker, args.name)


def resume_queue_command(name: str) -> str:
    return typed("postroom resume --all" if name == ALL_QUEUES else shell_command(t"postroom resume {name}"))
