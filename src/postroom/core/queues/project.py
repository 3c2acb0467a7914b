"""Identifies the application by its packages, by which ``ownership`` tells two projects apart."""

import sys
from pathlib import Path
from typing import Final

from postroom.base.system.libraries import IN_EVERY_PROJECT, is_own_module
from postroom.core.runtime.runtime import current

MAX_PACKAGES: Final = 100


def packages() -> list[str]:
    """Returns the application's top-level packages and modules that this process has imported: those of its handlers,
    and all that are not installed libraries. Empty if there are too many to compare.

    The processes of one project share some of these names, on all machines and across deploys. Two projects usually
    share none.
    """
    own = {name for name, module in sys.modules.copy().items() if "." not in name and is_own_module(module)}
    names = sorted((current().registry.handler_packages() | own) - IN_EVERY_PROJECT)
    return names if len(names) <= MAX_PACKAGES else []


def is_own_package(package: str) -> bool:
    """Returns whether this top-level package or module is imported, and belongs to the application."""
    module = sys.modules.get(package)
    if module is None or package in IN_EVERY_PROJECT:
        return False
    return is_own_module(module) or package in current().registry.handler_packages()


def source_folders(base_dir: str) -> list[str]:
    """Returns ``base_dir`` and the folders of the application's packages and modules."""
    folders = {base_dir}
    for name, module in list(sys.modules.items()):
        if "." not in name and is_own_package(name):
            file = getattr(module, "__file__", None)
            folders |= {str(Path(file).parent)} if file else set(module.__path__)
    return sorted(folders)
