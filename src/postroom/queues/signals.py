"""What a worker can raise to say what happens to an event."""


class Signal(Exception):
    """The base class of the four. ``reason`` is for people."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)


class Retry(Signal):
    """Try again ``after`` so many seconds. This does not count as an attempt, unless ``max_attempts`` is given: then
    it is a failed one, and the event is given up after so many."""

    max_attempts: int | None = None  # here too, because a subclass may set only ``after``

    def __init__(self, reason: str = "", *, after: float, max_attempts: int | None = None) -> None:
        if not 0 <= after <= 365 * 86400:
            raise ValueError(f"Retry(after={after!r}): give seconds, from 0 to a year")
        if max_attempts is not None and max_attempts < 1:
            raise ValueError(f"Retry(max_attempts={max_attempts!r}): it must be at least 1")
        super().__init__(reason or f"the worker asked for a retry in {after:g} s")
        self.after = after
        self.max_attempts = max_attempts


class Bury(Signal):
    """Move it to the dead letters now, as no retry can help. ``reason`` is kept with it."""


class Drop(Signal):
    """Forget it: it is acknowledged, and ``reason`` is logged."""

    def __init__(self, reason: str = "") -> None:
        super().__init__(reason or "the worker dropped it")


class NeedsNewerCode(Signal):
    """This code does not know the work yet, as during a deploy. It was not begun, so this is no attempt: the event
    waits for a worker with newer code, for a day at most. ``reason`` says what is unknown."""


class TimeLimitReached(BaseException):
    """Raised inside ``consume`` when its ``timeout`` is over, and counted as a failed attempt.

    No ``Exception``, so that a worker's ``except Exception`` does not swallow it.
    """


class EventCancelled(BaseException):
    """Raised inside ``consume`` when somebody cancels its event. It is not tried again.

    No ``Exception``, so that a worker's ``except Exception`` does not swallow it.
    """
