"""Imports the modules that a package may have by convention."""

import importlib
import importlib.util
import pkgutil


def import_submodule(package: str, name: str) -> None:
    """Imports ``package.name`` if it exists. If it is a package, also imports every module in it."""
    full_name = f"{package}.{name}"
    if importlib.util.find_spec(full_name) is None:
        return
    module = importlib.import_module(full_name)
    for submodule in pkgutil.iter_modules(getattr(module, "__path__", ())):
        importlib.import_module(f"{full_name}.{submodule.name}")
