"""The pages ``/healthz`` and ``/readyz`` of ``--health``."""

from collections.abc import Callable

from postroom.base.system.endpoint import Page


class HealthPages:
    """Answers health probes, from before the application is imported until the consumer has stopped.

    A restart helps neither a consumer that waits for the application or the broker, nor one whose running events are
    finishing, so these are healthy. They are not ready, so a rolling update keeps the old consumers until a new one
    consumes."""

    def __init__(self) -> None:
        self._is_consuming = False
        self._is_healthy: Callable[[], bool] = lambda: True
        self._serves_all_queues: Callable[[], bool] = lambda: True

    def note_consuming(self, *, is_healthy: Callable[[], bool], serves_all_queues: Callable[[], bool]) -> None:
        """Has these functions decide the answers until ``note_stopping``."""
        self._is_consuming = True
        self._is_healthy = is_healthy
        self._serves_all_queues = serves_all_queues

    def note_stopping(self) -> None:
        self._is_consuming = False

    def pages(self) -> dict[str, Page]:
        return {"/healthz": self._answer_liveness, "/readyz": self._answer_readiness}

    async def _answer_readiness(self) -> tuple[int, str]:
        if not self._is_consuming:
            return 503, "this worker is starting or stopping\n"
        if not self._serves_all_queues():
            return 503, "the executor of a queue has not started: see this worker's log\n"
        return await self._answer_liveness()

    async def _answer_liveness(self) -> tuple[int, str]:
        if not self._is_consuming or self._is_healthy():
            return 200, "ok\n"
        return 503, "jobs wait for this worker, and none has come for a minute\n"
