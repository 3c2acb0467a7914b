"""The payload of a task's event, and the name of its queue."""

import hashlib
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Final

from postroom.base.wire.flow_queues import role_by_name

OWN_QUEUE_PREFIX: Final = "task."

_MAX_NAME_LENGTH: Final = 100
_RESERVED_SUFFIXES: Final = (".dead", ".stream")

MAX_NAME_LENGTH = 200
"""The longest name that an event may have."""


@dataclass
class TaskCall:
    """A call of a task. ``task`` is the dotted path of its function."""

    task: str
    args: list[Any] = field(default_factory=list)
    kwargs: dict[str, Any] = field(default_factory=dict)
    priority: int = 0
    run_after: datetime | None = None


def event_name(call: TaskCall) -> str:
    """Returns the name under which logs, the dashboard and monitoring tools show the call."""
    return call.task[-MAX_NAME_LENGTH:]


def queue_for(backend: str, name: str, priority: int) -> str:
    """Returns the name of the Postroom queue for a backend's alias, a Django queue name and a priority. Priorities
    above and below 0 have their own queues, so that they do not wait for one another."""
    level = ".high" if priority > 0 else ".low" if priority < 0 else ""
    return f"tasks.{'' if backend == 'default' else f'{backend}.'}{name}{level}"


def own_queue_name(path: str) -> str:
    """Returns the name of the own queue of the task with this dotted path. It contains neither the Django queue nor
    the priority, so that a change of those leaves no call behind."""
    name = OWN_QUEUE_PREFIX + path
    is_reserved = name.endswith(_RESERVED_SUFFIXES) or role_by_name(name).accompanies_flow
    if name.isascii() and len(name) <= _MAX_NAME_LENGTH and not is_reserved:
        return name
    suffix = "-" + hashlib.sha256(path.encode()).hexdigest()[:8]
    room = _MAX_NAME_LENGTH - len(OWN_QUEUE_PREFIX) - len(suffix)
    return OWN_QUEUE_PREFIX + path.encode("ascii", "ignore").decode()[-room:] + suffix
