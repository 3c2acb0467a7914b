"""Identifies the application by its packages, to detect two projects that use the same queues by mistake."""

import os
import sys
from pathlib import Path
from types import ModuleType
from typing import Final

from . import registry

MAX_PACKAGES: Final = 100
_IN_EVERY_PROJECT: Final = {"postroom", "__main__", "sitecustomize", "usercustomize"}
_LIBRARY: Final = str(Path(os.__file__).parent)


def packages() -> list[str]:
    """Returns the application's top-level packages and modules that this process has imported: those of its workers,
    and all that are not installed libraries. Empty if there are too many to compare.

    The processes of one project share some of these names, on all machines and across deploys. Two projects usually
    share none.
    """
    own = {name for name, module in sys.modules.copy().items() if "." not in name and _is_own(module)}
    names = sorted((of_workers() | own) - _IN_EVERY_PROJECT)
    return names if len(names) <= MAX_PACKAGES else []


def is_own(package: str) -> bool:
    """Returns whether this top-level package or module is imported, and belongs to the application."""
    module = sys.modules.get(package)
    return package not in _IN_EVERY_PROJECT and module is not None and (package in of_workers() or _is_own(module))


def of_workers() -> set[str]:
    """Returns the top-level packages that declare workers."""
    return {assignment.target.__module__.partition(".")[0] for assignment in registry.assignments().values()}


def _is_own(module: ModuleType) -> bool:
    place = getattr(module, "__file__", None) or next(iter(getattr(module, "__path__", ())), "")
    return bool(place) and not is_library(place)


def is_library(path: str) -> bool:
    """Returns whether this file or folder belongs to Python or to an installed library."""
    return path.startswith(_LIBRARY) or "-packages" in path  # site-packages, dist-packages
