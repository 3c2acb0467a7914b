"""Lets a module offer the names of other modules without importing those before they are used."""

import sys
from collections.abc import Callable
from importlib import import_module


def lazy_names(module_name: str, names_by_module: dict[str, tuple[str, ...]]) -> Callable[[str], object]:
    """Returns the ``__getattr__`` for the module ``module_name``, which imports each name on first use.

    A key of ``names_by_module`` is absolute or, with a leading dot, relative as in an import statement. No name may
    also be that of a submodule, because importing the submodule would replace it."""
    module = sys.modules[module_name]
    origins: dict[str, str] = {}
    for origin, names in names_by_module.items():
        origins.update(dict.fromkeys(names, origin))

    def load(name: str) -> object:
        if name not in origins:
            raise AttributeError(f"module {module_name!r} has no attribute {name!r}")
        origin_module = import_module(origins[name], module.__package__)
        return vars(module).setdefault(name, getattr(origin_module, name))

    return load
