"""Finds the folder of an application that has named none, so that all its processes use the same SQLite file."""

import os
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType
from typing import Final

SOURCE_FOLDER: Final = "src"
"""Python can import this folder as a namespace package, but ``src.shop`` and ``shop`` are the same application."""


def folder_of_module(module: ModuleType | None) -> str | None:
    """Returns the folder that contains the module's top-level package, or the module if it is in no package. Returns
    None for Postroom's own modules, and for code without a file."""
    file = getattr(module, "__file__", None)
    package = _package_of(module)
    if not file or package.partition(".")[0] == "postroom" or not Path(file).is_file():
        return None
    depth = package.count(".") + 1 if package else 0
    if package.partition(".")[0] == SOURCE_FOLDER:
        depth -= 1
    return _outside_packages(Path(os.path.abspath(file)).parents[depth])  # noqa: PTH100


def other_folders_of_module(module: ModuleType) -> list[str]:
    """Returns the folders of the namespace packages that contain the module. A process that has one of them on its
    path imports the module under a shorter name, and takes that folder for the application's."""
    depth = len(_package_of(module).split("."))
    folders = Path(module.__file__ or "").resolve().parents[:depth]
    return [str(folder) for folder in folders if not _is_package(folder)]


def folder_of_app(app: str) -> str | None:
    """Does the same for the setting ``app``, without importing it."""
    name = app.partition(":")[0].partition(".")[0]
    spec = find_spec(name) if name.isidentifier() and name != "__main__" else None
    if spec is None:
        return None
    place = next(iter(spec.submodule_search_locations or ()), spec.origin)
    if not place:
        return None
    is_source_folder = Path(place).name == SOURCE_FOLDER
    return _outside_packages(Path(place) if is_source_folder else Path(place).parent)


def folder_of_settings(module: ModuleType) -> Path:
    """Returns the folder of a Django project whose settings have no BASE_DIR. It is the parent of their package, as
    ``startproject`` sets it, or their own folder if they are in no package."""
    folder = Path(module.__file__ or "").resolve().parent
    return folder.parent if _package_of(module) or _is_package(folder) else folder


def _outside_packages(folder: Path) -> str:
    """A script inside a package must find the same folder as the processes that import that package."""
    while _is_package(folder) and folder != folder.parent:
        folder = folder.parent
    return str(folder.resolve())


def _package_of(module: ModuleType | None) -> str:
    spec = getattr(module, "__spec__", None)
    return spec.parent if spec else ""


def _is_package(folder: Path) -> bool:
    return (folder / "__init__.py").exists()
