"""The payload of a task's event, and the name of its queue."""

from dataclasses import dataclass, field
from datetime import datetime
from typing import Any


@dataclass
class TaskCall:
    """A call of a task. ``task`` is the dotted path of its function."""

    task: str
    args: list[Any] = field(default_factory=list)
    kwargs: dict[str, Any] = field(default_factory=dict)
    priority: int = 0
    run_after: datetime | None = None


def queue_for(backend: str, name: str, priority: int) -> str:
    """Returns the name of the Postroom queue for a backend's alias, a Django queue name and a priority. Priorities
    above and below 0 have their own queues, so that they do not wait for one another."""
    level = ".high" if priority > 0 else ".low" if priority < 0 else ""
    return f"tasks.{'' if backend == 'default' else f'{backend}.'}{name}{level}"
