"""The drain of an eager test, which lasts from one enqueue to the next, as a worker lasts from job to job."""

from collections.abc import Callable
from typing import cast

from postroom.brokers.memory import MemoryBroker
from postroom.brokers.memory.session import MemorySession
from postroom.core.runtime.runtime import current

from .drain import Drain
from .drained import Drained


class LastingDrain(Drain):
    """An eager drain that *rests* when it has nothing left to do, so that the next enqueue need not build a consumer.

    Handlers and lifespans still start and stop with each call of ``drain``, and between two calls the broker does not
    see the consumer. One that would remember a failure, a pause or a rate does not rest, but ends like any drain."""

    def __init__(self, broker: MemoryBroker, commit: Callable[[], None]) -> None:
        super().__init__(broker, raises=True, commit=commit, only=None, timeouts=False, is_eager=True)
        self._memory_session = cast(MemorySession, self._session)
        self._built_for = self._situation()
        self._is_resting = False

    def can_resume(self) -> bool:
        """Returns whether ``drain`` may be called again, because a new consumer would serve the same queues alike."""
        if not self._is_resting:
            return False
        current().extensions.load_integrations()  # They may have new tasks.
        return self._situation() == self._built_for

    def _situation(self) -> tuple[object, ...]:
        runtime = current()
        return (
            runtime.configuration.version,
            runtime.extensions.version(),
            runtime.registry.assignments.copy(),
            self.broker.queues(),
            self._read_pause_versions(),
        )

    def drain(self) -> Drained:
        self._is_resting = self._is_stopping = False
        self._runs = 0
        self.reports.clear()
        return super().drain()

    def _join_broker(self) -> None:
        self._memory_session.resume()

    def _on_idle(self, timeout: float | None) -> None:
        if timeout is None and not self._is_stopping:
            self._is_resting = self._remembers_nothing()
        super()._on_idle(timeout)

    def _remembers_nothing(self) -> bool:
        if self._error or self.drained.failed or self.drained.retried or self._pause_versions:
            return False
        if any(self._memory_session.held.values()):
            return False
        return not any(queue.declaration.policy.records_starts for queue in self._queues.values())  # Celery's rates

    def _has_ended(self) -> bool:
        return self._is_resting or super()._has_ended()

    def _leave_broker(self) -> None:
        if self._is_resting and self._remembers_nothing():  # Another thread's job may have arrived meanwhile.
            self._memory_session.suspend()
        else:
            self._is_resting = False
            super()._leave_broker()

    def close(self) -> None:
        if not self._is_resting:
            super().close()

    def end(self) -> None:
        """Frees what this drain has kept for its next call."""
        if self._is_resting:
            self._is_resting = False
            self.close()
