"""What the commands and the dashboard do. Nothing here prints.

``events``, ``health`` and ``deploy`` each have a face like this one: other packages import only the names in its
``__all__``. A name's module is imported on first use, so that a command loads only what it needs.
"""

from typing import TYPE_CHECKING

from postroom.base.system.lazy import lazy_names

__all__ = ["describe_import_error", "describe_overdue", "known_queues", "load_application", "require_queue"]

if TYPE_CHECKING:
    from .import_application import describe_import_error, load_application
    from .queue_names import describe_overdue, known_queues, require_queue
else:
    __getattr__ = lazy_names(
        __name__,
        {
            ".import_application": ("describe_import_error", "load_application"),
            ".queue_names": ("describe_overdue", "known_queues", "require_queue"),
        },
    )
