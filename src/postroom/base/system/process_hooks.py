"""Runs hooks at the exit of a process and before a fork, in fixed stages.

Python itself begins with the hook that was registered last, which depends on the order of imports. Here a hook's
stage decides when it runs, so no hook may rely on the order within its stage.
"""

import atexit
from collections.abc import Callable
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary

from .windows import register_at_fork

Hook = Callable[[], None]

_publishing: Final[list[Hook]] = []
_relaying: Final[list[Hook]] = []
_disconnecting: Final[WeakKeyDictionary[Any, Callable[[Any], None]]] = WeakKeyDictionary()
_stopping: Final[list[Hook]] = []
_closing: Final[list[Hook]] = []


def publish_at_exit(hook: Hook) -> None:
    """Adds a hook to the exit's first stage, which publishes the events that the process still holds."""
    _publishing.append(hook)


def relay_at_exit(hook: Hook) -> None:
    """Adds a hook to the exit's second stage, which waits until the broker has what was left to the relay."""
    _relaying.append(hook)


def disconnect_at_exit[T](client: T, disconnect: Callable[[T], None]) -> None:
    """Calls ``disconnect(client)`` in the exit's last stage. This does not keep the client alive."""
    _disconnecting[client] = disconnect


def stop_before_fork(hook: Hook) -> None:
    """Adds a hook to a fork's first stage, which stops threads while their connections are still open."""
    _stopping.append(hook)


def close_before_fork(hook: Hook) -> None:
    """Adds a hook to a fork's second stage, which closes what the child must not inherit."""
    _closing.append(hook)


def at_exit() -> None:
    """Runs the stages of the exit. A process that ends with ``os._exit`` must call this itself."""
    _run(_publishing)
    _run(_relaying)
    for client, disconnect in list(_disconnecting.items()):
        disconnect(client)


def _run(hooks: list[Hook]) -> None:
    for hook in hooks:
        hook()


atexit.register(at_exit)
# Python runs these in reverse order, and runs the second stage even if the first has raised.
register_at_fork(before=partial(_run, _closing))
register_at_fork(before=partial(_run, _stopping))
