"""Who runs the jobs, as seen by code that enqueues them or waits for them."""

from collections.abc import Callable
lazy import asyncio

from postroom.base.settings import HistoryOptions

from .configuration import Configuration


class Workers:
    """Workers are other processes, which need no help from the caller. ``postroom.testing`` replaces this object,
    because a test has to run its jobs itself."""

    streams_output = True
    """Whether a job's output is stored while the job runs, because somebody may be reading it meanwhile."""
    checks_database = True
    """Whether the application's database may be a copy, or be shared with other namespaces."""
    database_prefix = ""
    """The prefix of the queues in the application's database, if it is not checked."""
    limits_steps = True
    """Whether the steps of async flows have time limits."""
    stores_failures_of_steps = True
    """Whether a step's last failure becomes a checkpoint. Otherwise its exception ends the attempt."""
    stores_results_of_tasks = True
    """Whether Django's tasks have rows in the application's database."""

    def history_options(self, configuration: Configuration) -> HistoryOptions:
        """Returns where the workers record their attempts. Raises SettingsError."""
        return configuration.history_options()

    def find_import_path(self, function: object) -> str:
        """Returns the path at which the workers find a function that is not at its own, or an empty string."""
        return ""

    def after_enqueue(self) -> None:
        """Is called when jobs have been enqueued, perhaps in a transaction. In an eager test it runs them, and raises
        their first exception."""

    async def after_enqueue_async(self) -> None:
        """Does what ``after_enqueue`` does, without blocking the event loop."""

    def catch_up(self) -> bool:
        """Lets the jobs run, for a caller that waits for one. Returns whether all have run, so that waiting would
        change nothing. It raises no exception of a job."""
        return False

    def release_held(self) -> bool:
        """Has a worker that cannot answer while the caller runs return its unstarted jobs. Returns whether that
        leaves no worker to ask."""
        return False

    async def call_in_thread[T](self, act: Callable[[], T]) -> T:
        """Calls a blocking function on a thread where it may call ``catch_up``."""
        return await asyncio.to_thread(act)
