"""Finds and imports the modules that a package may have by convention."""

import importlib
import importlib.util
import os
import pkgutil
import re
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from importlib.machinery import ModuleSpec, PathFinder
from typing import Final

_LEFT_OUT: Final = re.compile(r"__main__|__pycache__|conftest|tests?|test_.*|.*_test")


def import_submodule(package: str, name: str) -> None:
    """Imports the modules that ``find_submodules`` returns."""
    for module in find_submodules(package, name):
        importlib.import_module(module)


def find_submodules(package: str, name: str) -> list[str]:
    """Returns the module ``name`` of an imported package, if it exists, and all modules below it, without importing
    any. It leaves out tests, ``__main__``, and names that are not identifiers, such as those of migrations."""
    folders = getattr(sys.modules[package], "__path__", None)
    return [] if folders is None else list(_find(package, name, tuple(folders)))


@cache
def _find(package: str, name: str, folders: tuple[str, ...]) -> tuple[str, ...]:
    """Searches only once for as long as the package has these ``folders``, because every drain of a test asks."""
    child, _, grandchild = name.partition(".")
    spec = importlib.util.find_spec(f"{package}.{child}")
    if spec is not None and grandchild:
        spec = PathFinder.find_spec(grandchild, _folders(spec))
    return () if spec is None else tuple(_walk(f"{package}.{name}", spec))


def _walk(name: str, spec: ModuleSpec) -> Iterator[str]:
    # A folder without __init__.py may hold only data. Its import would replace a variable of the same name.
    if spec.origin is not None:
        yield name
    folders = _folders(spec)
    for child in sorted(_names_in(folders)):
        if not child.isidentifier() or _LEFT_OUT.fullmatch(child):
            continue
        if child_spec := PathFinder.find_spec(child, folders):
            yield from _walk(f"{name}.{child}", child_spec)


def _folders(spec: ModuleSpec) -> list[str]:
    return list(spec.submodule_search_locations or ())


def _names_in(folders: list[str]) -> set[str]:
    """Returns the names of the modules and packages in these folders. ``pkgutil`` omits namespace packages."""
    names = {module.name for module in pkgutil.iter_modules(folders)}
    for folder in folders:
        with suppress(OSError), os.scandir(folder) as entries:  # The folder may be in an archive.
            names.update(entry.name for entry in entries if entry.is_dir(follow_symlinks=False))
    return names
