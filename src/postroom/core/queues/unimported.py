"""Finds the jobs and handlers in the project's source that the import of the application has not declared."""

import inspect
import pkgutil
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Final

from postroom.base.formatting import some_of
from postroom.base.settings import DJANGO
from postroom.base.system.libraries import is_library
from postroom.base.system.module_source import HANDLERS, Module, Sources, users_of_handlers
from postroom.core.runtime.runtime import current

from .discovery import JOB_MODULES
from .project import is_own_package

MAX_NAMES: Final = 5  # in one warning


def warnings_of_unimported(app: str) -> list[str]:
    """Returns a warning for each module of the project that declares handlers, and that this process has not
    imported. Call it after the application's import. It only reads source files."""
    app_module = current().extensions.module_of(app).partition(":")[0]
    if app == DJANGO:
        packages = {name for name in list(sys.modules) if "." not in name and is_own_package(name)}
        place = "the workers.py of an installed app"
    else:
        packages = {app_module.partition(".")[0], *current().registry.handler_packages()}
        is_package = hasattr(sys.modules.get(app_module), "__path__")
        place = app_module.replace(".", "/") + ("/workers.py" if is_package else ".py")
    with closing(Sources()) as sources:
        return [
            f"{some_of(names, MAX_NAMES)} will not run here, because this application does not import "
            f"{module.file}: add `import {module.name}` to {place}"
            for module, names in _unimported_handlers(sources, packages)
        ]


def _unimported_handlers(sources: Sources, packages: set[str]) -> Iterator[tuple[Module, list[str]]]:
    for module in users_of_handlers(list(_project_modules(sources, packages))):
        if module.name in sys.modules:
            continue
        names = _handlers_in(module)
        module.forget_syntax()  # The process would keep the memory of all trees at their peak.
        if names and not _is_imported_by_another_name(module):
            yield module, names


def _project_modules(sources: Sources, packages: set[str]) -> Iterator[Module]:
    """Yields the modules of these top-level packages, and of the packages and modules in the same folders."""
    folders: set[str] = set()
    for root in _roots(sources, packages):
        paths = root.folders or [root.file]
        folders.update(str(Path(path).parent) for path in paths if not is_library(path))
    neighbours = {found.name for found in pkgutil.iter_modules(folders)}
    for root in _roots(sources, packages | neighbours):
        if root.name in packages or not is_library(root.file):
            yield from _with_descendants(root)


def _roots(sources: Sources, names: set[str]) -> Iterator[Module]:
    for name in sorted(names - {"postroom", "__main__"}):
        module = sources.find(name)
        if module is not None and not module.is_test():
            yield module


def _with_descendants(module: Module) -> Iterator[Module]:
    yield module
    for submodule in module.submodules(with_folders=True):
        # A folder without Python files may be a huge tree of uploads or of JavaScript packages.
        if not submodule.folders or any(any(Path(folder).glob("*.py")) for folder in submodule.folders):
            yield from _with_descendants(submodule)


def _handlers_in(module: Module) -> list[str]:
    """Returns the names of the handlers that the module's import would declare, or else their lines."""
    if not module.may_declare():
        return []
    if module.has_syntax_error:
        return ["the jobs in a file with a syntax error"]
    declarations = list(module.declarations(HANDLERS))
    if names := [name for name, _ in declarations if name]:
        return names
    # In any other module, such a call is probably that of an application factory.
    if any(part in JOB_MODULES for part in module.name.split(".")):
        declarations += module.factory_calls()
    return [f"the job on line {line}" for line in sorted({line for _, line in declarations})]


def _is_imported_by_another_name(module: Module) -> bool:
    """A file has two names if a folder within its package is on ``sys.path`` too."""
    last_name = module.name.rpartition(".")[2]
    namesakes = [imported for name, imported in list(sys.modules.items()) if name.rpartition(".")[2] == last_name]
    return any(inspect.getattr_static(imported, "__file__", None) == module.file for imported in namesakes)
