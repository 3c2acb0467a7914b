"""Records what the application has imported, so that another process can search for the jobs that it has left out."""

import os
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from types import ModuleType

from msgspec import Struct

from postroom.base.settings import DJANGO
from postroom.core.runtime.runtime import current

from .project import is_own_package


class SearchScope(Struct, frozen=True):
    """``path`` is the application's ``sys.path``, and ``packages`` are its top-level packages. ``place`` says where a
    missing import belongs."""

    path: list[str]
    packages: set[str]
    imported_modules: set[str]
    imported_files: set[bytes]  # A file's name need not be valid UTF-8.
    place: str


def capture_scope(app: str) -> SearchScope:
    """Describes this process, which must have imported the application. It reads no file."""
    modules = sys.modules.copy()
    app_module = current().extensions.module_of(app).partition(":")[0]
    if app == DJANGO:
        packages = {name for name in modules if "." not in name and is_own_package(name)}
        place = "the workers.py of an installed app"
    else:
        packages = {app_module.partition(".")[0], *current().registry.handler_packages()}
        is_package = hasattr(modules.get(app_module), "__path__")
        place = app_module.replace(".", "/") + ("/workers.py" if is_package else ".py")
    path = [str(Path(folder).absolute()) for folder in sys.path if isinstance(folder, str)]
    return SearchScope(path, packages, set(map(str, modules)), set(_files_of(modules.values())), place)


def _files_of(modules: Iterable[object]) -> Iterator[bytes]:
    for module in modules:
        # A lazy module would be loaded by isinstance() or getattr().
        if issubclass(type(module), ModuleType):
            file = object.__getattribute__(module, "__dict__").get("__file__")
            if isinstance(file, str):
                yield os.fsencode(file)
