"""All that the commands ``worker`` and ``process_queue`` do differently in a consumer.

Celery's preset applies to single queues under either command. It is the ``QueuePolicy`` of ``celery/extension.py``.
"""

from typing import Final

from msgspec import Struct

from postroom.base.policy.report import Bottleneck
from postroom.base.settings import DEFAULT_GRACE, WORKER_GRACE

from .plan import Sizing


class Preset(Struct, frozen=True, kw_only=True):
    """The defaults of a command."""

    default_sizing: Sizing
    """How pools are sized if no flag gives a size."""
    only_jobs_fill_pools: bool
    """Whether a handler that is not a job runs one event at a time in a fixed pool, unless it declares more."""
    serial_job_bottleneck: Bottleneck
    """What is reported for a job that leaves its size open, and still runs one event at a time."""
    grace: float
    """The seconds that running events get at shutdown."""
    logs_backlogs: bool
    """Whether the log says what holds a backlog back."""

    @property
    def budgets_connections(self) -> bool:
        """Whether a pool may need to know the application's kind of database."""
        return self.default_sizing is Sizing.ADAPTIVE


WORKER: Final = Preset(
    default_sizing=Sizing.ADAPTIVE,
    only_jobs_fill_pools=True,
    serial_job_bottleneck=Bottleneck.DECLARED,
    grace=WORKER_GRACE,
    logs_backlogs=True,
)
PROCESS_QUEUE: Final = Preset(
    default_sizing=Sizing.DECLARED,
    only_jobs_fill_pools=False,
    serial_job_bottleneck=Bottleneck.PROCESS_QUEUE,
    grace=DEFAULT_GRACE,
    logs_backlogs=False,
)
