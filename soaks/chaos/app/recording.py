"""What workers and the steps of flows share."""

import contextlib
import time
from collections.abc import Callable, Iterator

from postroom import Bury, Retry, TimeLimitReached
from soaks.chaos.history import Ended, write


@contextlib.contextmanager
def recording_the_end(
    run: str, was_called: Callable[[], bool] = lambda: True, is_attempt: bool = True
) -> Iterator[None]:
    """Records the outcome of the block as that of the run. A failure that is no attempt counts as postponed."""
    try:
        yield
    except BaseException as error:
        outcomes = {
            Bury: "buried",
            Retry: "postponed",
            (Exception, TimeLimitReached): "failed",
            BaseException: "aborted",
        }
        outcome = next(outcome for kind, outcome in outcomes.items() if isinstance(error, kind))
        write(Ended(time.monotonic(), run, outcome if is_attempt else "postponed", repr(error)[:200]))
        raise
    write(Ended(time.monotonic(), run, "done" if was_called() else "skipped"))
