"""The page ``/healthz`` of ``process_queue --health``."""

from collections.abc import Callable


class Health:
    """Answers from before the application is imported until the consumer has stopped.

    ``check`` is set only while the consumer consumes. A restart helps neither a consumer that waits for the
    application or the broker, nor one whose running events are finishing, so these are healthy."""

    def __init__(self) -> None:
        self.check: Callable[[], bool] | None = None

    async def page(self) -> tuple[int, str]:
        if self.check is None or self.check():
            return 200, "ok\n"
        return 503, "jobs wait for this worker, and none has come for a minute\n"
