"""Warns a pytest suite that enqueues without queues in memory."""

from contextlib import suppress

from postroom.base.system.suite_warning import warn
from postroom.core.runtime.runtime import current, settings
from postroom.core.runtime.workers import Workers
from postroom.errors import SettingsError


class RealWorkers(Workers):
    """Notices the enqueues outside a room, which has workers of its own."""

    def __init__(self) -> None:
        self._broker: str | None = None
        self._has_warned = False
        self._checked_version = -1

    def after_enqueue(self) -> None:
        version = current().configuration.version  # Reading the settings is too slow for every enqueue.
        if self._broker is None and version != self._checked_version:
            self._checked_version = version
            with suppress(SettingsError):  # An enqueue in a transaction succeeds without a valid broker.
                self._broker = _real_broker()

    async def after_enqueue_async(self) -> None:
        self.after_enqueue()

    def warn_once(self) -> None:
        """Warns if a job has been enqueued. Call it after a test, which may be asserting its own warnings."""
        if self._broker is None or self._has_warned:
            return
        self._has_warned = True
        warn(
            f"A test enqueued a job for the real broker, {self._broker}. Set `usefixtures = postroom` in pytest.ini "
            "to keep the queues in memory. If you want that broker, add `ignore:A test enqueued a job` to "
            "filterwarnings."
        )


def _real_broker() -> str | None:
    """Returns the broker's URL without its password, or None if it is in memory or in a test database."""
    configured = settings()
    if configured.for_tests or configured.broker.startswith("memory:"):
        return None
    return configured.shown("broker")
