"""Records what a command has changed in the audit log."""

import os
from typing import Any
lazy import getpass

from postroom.brokers.base import Broker
lazy from postroom.operate.events.audit import Actor, record_change


def add_reason(parser: Any) -> None:
    parser.add_argument("--reason", metavar="TEXT", default="", help="why you do this, for the audit log")


def record(broker: Broker, args: Any, action: str, queue: str, what: str, *, key: str = "") -> None:
    """Records a change with the command's user and ``--reason``. The other arguments are those of ``AuditEntry``."""
    record_change(broker, command_actor(), action, queue, what, args.reason, key=key)


def command_actor() -> Actor:
    return Actor(_user(), "command")


def _user() -> str:
    """Returns the user of this command. Under sudo, that is the user who has called it."""
    try:
        return os.environ.get("SUDO_USER") or getpass.getuser()
    except KeyError, OSError:  # the user of a container may have no name
        return f"uid {os.getuid()}"
