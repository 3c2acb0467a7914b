"""Moves the clock of time-machine or freezegun, if the test uses one of them.

Neither library has a public way to reach the clock that a test has started. Both can be nested, so this starts a
second clock on top of the test's, and ends it before the test goes on.
"""

import datetime
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext

lazy from freezegun import freeze_time

from postroom.base.system.libraries import imported

MoveTo = Callable[[float], None]
"""Sets the time that the process sees, in seconds since the epoch."""


def movable_clock() -> AbstractContextManager[MoveTo]:
    """Returns a context manager for the library that is active. Without one, its function does nothing."""
    if datetime.datetime.__module__.startswith("freezegun"):
        return _nested_freeze()
    time_machine = imported("time_machine")
    if time_machine is not None and time_machine.escape_hatch.is_travelling():
        return _nested_travel()
    return nullcontext(lambda moment: None)


@contextmanager
def _nested_travel() -> Iterator[MoveTo]:
    import time_machine

    with time_machine.travel(time.time(), tick=False) as traveller:

        def move_to(moment: float) -> None:
            # A datetime would change the process's time zone, and a float may end up a microsecond early.
            seconds, fraction = divmod(moment, 1)
            traveller.move_to(int(seconds))
            traveller.shift(datetime.timedelta(seconds=fraction))

        yield move_to


@contextmanager
def _nested_freeze() -> Iterator[MoveTo]:
    # Freezegun also stops the monotonic clock. If the test lets it tick, its jobs may rely on that to sleep.
    started_at = time.monotonic()
    utc_now = datetime.datetime.fromtimestamp(time.time(), datetime.UTC).replace(tzinfo=None)
    offset_minutes = round((datetime.datetime.now() - utc_now).total_seconds() / 60)
    is_ticking = time.monotonic() != started_at
    with freeze_time(utc_now, tz_offset=datetime.timedelta(minutes=offset_minutes), tick=is_ticking) as clock:
        yield lambda moment: clock.move_to(datetime.datetime.fromtimestamp(moment, datetime.UTC))
