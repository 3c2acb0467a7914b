"""Finds the jobs and handlers in the project's source that the import of the application has not declared.

Workers, ``doctor`` and Django's system check all search with ``find_unimported``. It only reads source files.
"""

import os
import pkgutil
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Final, NamedTuple

from postroom.base.formatting import format_names
from postroom.base.system.libraries import is_library
from postroom.base.system.module_source import HANDLERS, Module, Sources, users_of_handlers

from .discovery import JOB_MODULES
from .search_scope import SearchScope, capture_scope

MAX_NAMES: Final = 5  # in one warning


class UnimportedModule(NamedTuple):
    """A module with the names and lines of its declarations, and of its calls that may declare handlers. Both lists
    are empty if the module has a syntax error."""

    module: Module
    declarations: list[tuple[str, int]]
    factory_calls: list[tuple[str, int]]


def warnings_of_unimported(app: str) -> list[str]:
    """Searches the project of the application that this process has imported."""
    return search_project(capture_scope(app))


def search_project(scope: SearchScope) -> list[str]:
    """Returns a warning for each module of the project that declares handlers, and that the application has not
    imported. ``sys.path`` must be that of the application."""
    warnings = []
    with closing(Sources()) as sources:
        roots = _project_roots(sources, scope.packages)
        for unimported in find_unimported(roots, scope.imported_modules, select=users_of_handlers):
            module = unimported.module
            # A file has two names if a folder within its package is on sys.path too.
            if os.fsencode(module.file) not in scope.imported_files:
                warnings.append(
                    f"{format_names(_name_handlers(unimported), MAX_NAMES)} will not run here, because "
                    "this application does "
                    f"not import {module.file}: add `import {module.name}` to {scope.place}"
                )
    return warnings


def find_unimported(
    roots: Iterable[Module], imported: Container[str], *, select: Callable[[list[Module]], list[Module]]
) -> Iterator[UnimportedModule]:
    """Yields the modules in and below ``roots`` that declare handlers, and whose names are not in ``imported``.
    ``select`` returns the modules that are worth parsing, and so decides how thorough and how slow the search is."""
    modules = [module for root in roots for module in _with_descendants(root)]
    for module in select(modules):
        if module.name in imported:
            continue
        unimported = _examine(module)
        module.forget_syntax()  # The process would keep the memory of all trees at their peak.
        if unimported is not None:
            yield unimported


def _project_roots(sources: Sources, packages: set[str]) -> Iterator[Module]:
    """Yields these top-level packages, and the packages and modules in the same folders."""
    folders: set[str] = set()
    for root in _roots(sources, packages):
        paths = root.folders or [root.file]
        folders.update(str(Path(path).parent) for path in paths if not is_library(path))
    neighbours = {module_info.name for module_info in pkgutil.iter_modules(folders)}
    for root in _roots(sources, packages | neighbours):
        if root.name in packages or not is_library(root.file):
            yield root


def _roots(sources: Sources, names: set[str]) -> Iterator[Module]:
    for name in sorted(names - {"postroom", "__main__"}):
        module = sources.find(name)
        if module is not None and not module.is_test():
            yield module


def _with_descendants(module: Module) -> Iterator[Module]:
    yield module
    for submodule in module.submodules(with_folders=True):
        # A folder without Python files may be a huge tree of uploads or of JavaScript packages.
        is_plain_folder = submodule.file in submodule.folders
        if not is_plain_folder or any(any(Path(folder).glob("*.py")) for folder in submodule.folders):
            yield from _with_descendants(submodule)


def _examine(module: Module) -> UnimportedModule | None:
    if not module.may_declare():
        return None
    declarations = list(module.declarations(HANDLERS))
    factory_calls = []
    # In any other module, such a call is probably that of an application factory.
    if any(part in JOB_MODULES for part in module.name.split(".")):
        factory_calls = list(module.factory_calls())
    if declarations or factory_calls or module.has_syntax_error:
        return UnimportedModule(module, declarations, factory_calls)
    return None


def _name_handlers(unimported: UnimportedModule) -> list[str]:
    """Returns the names of the handlers that the module's import would declare, or else their lines."""
    names = [name for name, _ in unimported.declarations if name]
    if names:
        return names
    lines = {line for _, line in unimported.declarations + unimported.factory_calls}
    if lines:
        return [f"the job on line {line}" for line in sorted(lines)]
    return ["the jobs in a file with a syntax error"]
