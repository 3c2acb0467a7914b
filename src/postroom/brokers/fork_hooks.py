"""Runs hooks before a fork in a fixed order: first background publishers stop, then connections are closed.

Python itself begins with the hook that was registered last, which depends on the order of imports."""

import os
from collections.abc import Callable
from functools import partial
from typing import Final

stopping: Final[list[Callable[[], None]]] = []
closing: Final[list[Callable[[], None]]] = []


def _call(hooks: list[Callable[[], None]]) -> None:
    for hook in hooks:
        hook()


os.register_at_fork(before=partial(_call, closing))
os.register_at_fork(before=partial(_call, stopping))
