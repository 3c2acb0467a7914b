"""The result of a drain."""

from msgspec import Struct


class Drained(Struct):
    """What a drain has done. ``done``, ``buried`` and ``dropped`` count jobs, and ``failed`` and ``retried`` count
    attempts. ``left`` counts the jobs whose queue has no handler or whose key or flow is paused."""

    done: int = 0
    failed: int = 0
    retried: int = 0
    buried: int = 0
    dropped: int = 0
    left: int = 0
