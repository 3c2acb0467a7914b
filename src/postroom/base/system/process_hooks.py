"""Runs hooks at the exit and before a fork in a fixed order: first those of publishers, then those that disconnect.
Python itself begins with the hook that was registered last, which depends on the order of imports."""

import atexit
from collections.abc import Callable
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from .windows import register_at_fork

publishing_at_exit: list[Callable[[], None]] = []
"""Functions that may still publish, and wait for the confirmation."""
disconnecting_at_exit: WeakKeyDictionary[Any, Callable[[Any], None]] = WeakKeyDictionary()
"""Maps each object that is connected to a broker to the function that disconnects it."""
stopping_before_fork: list[Callable[[], None]] = []
"""Functions that run first before a fork, while the connections are still open."""
closing_before_fork: list[Callable[[], None]] = []
"""Functions that then close what the child must not inherit."""


def _run_hooks(hooks: list[Callable[[], None]]) -> None:
    for hook in hooks:
        hook()


def at_exit() -> None:
    _run_hooks(publishing_at_exit)
    for client, disconnect in list(disconnecting_at_exit.items()):
        disconnect(client)


atexit.register(at_exit)
register_at_fork(before=partial(_run_hooks, closing_before_fork))
register_at_fork(before=partial(_run_hooks, stopping_before_fork))
