"""Finds the libraries that the application has imported, and tells their files from the application's own."""

import os
import sys
from pathlib import Path
from types import ModuleType
from typing import Any, Final

IN_EVERY_PROJECT: Final = {"postroom", "__main__", "__mp_main__", "manage", "sitecustomize", "usercustomize"}
_STANDARD_LIBRARY: Final = str(Path(os.__file__).parent)


def imported(name: str) -> Any:
    """Returns a module if its import has finished, and otherwise None. It neither imports nor waits.

    Use it instead of ``sys.modules``, which also has a module that another thread is still importing. Such a module
    lacks some of its names, and the application cannot have any of its objects yet."""
    module = sys.modules.get(name)
    if module is None:
        return None
    try:
        return None if module.__spec__._initializing else module  # type: ignore[union-attr]
    except AttributeError:  # The import system has not made it.
        return module


def is_instance(value: object, module: str, *classes: str) -> bool:
    """Returns whether ``value`` has one of these classes of a library, without importing the library."""
    library = imported(module)
    return library is not None and isinstance(value, tuple(getattr(library, name) for name in classes))


def is_own_module(module: ModuleType) -> bool:
    """Returns whether the module has a file or a folder that belongs neither to Python nor to a library."""
    place = getattr(module, "__file__", None) or next(iter(getattr(module, "__path__", ())), "")
    return bool(place) and not is_library(place)


def is_library(path: str) -> bool:
    """Returns whether this file or folder belongs to Python or to an installed library."""
    return path.startswith(_STANDARD_LIBRARY) or "site-packages" in path or "dist-packages" in path
