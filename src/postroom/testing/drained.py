from msgspec import Struct


class Drained(Struct):
    """The number of events that are ``done``, ``buried`` or ``dropped``, and of those that are ``left`` because their
    queue has no worker. ``failed`` and ``retried`` (by ``Retry``) count attempts, so one event may count several
    times."""

    done: int = 0
    failed: int = 0
    retried: int = 0
    buried: int = 0
    dropped: int = 0
    left: int = 0
