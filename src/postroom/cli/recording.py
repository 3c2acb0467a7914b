"""Records what a command has changed in the audit log."""

from typing import Any

from postroom.brokers.base import Broker


def add_reason(parser: Any) -> None:
    parser.add_argument("--reason", metavar="TEXT", default="", help="why you do this, for the audit log")


def record(broker: Broker, args: Any, action: str, queue: str, what: str) -> None:
    """Records a change with the command's user and ``--reason``. The other arguments are those of ``audit.Entry``."""
    from postroom.operate.events import audit  # --help does without

    audit.record(broker, audit.shell_user(), action, queue, what, args.reason)
