"""Lets a project that uses Postroom start on Windows, where Postroom itself cannot run.

Modules that a web process imports must load there. Whatever needs a broker calls ``refuse_windows`` first."""

import os
import sys
from collections.abc import Callable
from typing import Final

from postroom.errors import Unsupported

IS_WINDOWS: Final = sys.platform == "win32"

NEEDS_WSL: Final = (
    "Postroom cannot enqueue or run jobs on Windows: run this project in WSL (Windows Subsystem for Linux) or in a "
    "Linux container"
)


def refuse_windows() -> None:
    """Raises Unsupported on Windows."""
    if IS_WINDOWS:
        error = Unsupported(NEEDS_WSL)
        error.permanent = True
        raise error


def register_at_fork(**hooks: Callable[[], object]) -> None:
    """Calls ``os.register_at_fork``, except on Windows, which has no forks."""
    if not IS_WINDOWS:
        os.register_at_fork(**hooks)
