"""Runs exit hooks in a fixed order: first those that still publish, then those that disconnect from a broker.

``atexit`` alone would begin with the module that was imported last, which is the broker."""

import atexit
from collections.abc import Callable
from typing import Any
from weakref import WeakKeyDictionary

publishing: list[Callable[[], None]] = []
"""Functions that may still publish, and wait for the confirmation."""

disconnecting: "WeakKeyDictionary[Any, Callable[[Any], None]]" = WeakKeyDictionary()
"""Maps each object that is connected to a broker to the function that disconnects it."""


def _at_exit() -> None:
    for publish in publishing:
        publish()
    for connected, disconnect in list(disconnecting.items()):
        disconnect(connected)


atexit.register(_at_exit)
