"""Imports an application, so that its declarations fill the registry."""

import importlib
import importlib.util
import pkgutil
from types import ModuleType

from postroom.errors import DeclarationError
from postroom.runtime.runtime import settings
from postroom.settings import DJANGO


def load(app: str) -> ModuleType:
    """Imports and returns the module ``app``. Also imports its submodules ``queues`` and ``workers``, if they exist.

    Raises DeclarationError if there is no such module. The application's own import errors pass through.
    """
    app = "postroom.django.project" if app == DJANGO else app
    try:
        spec = importlib.util.find_spec(app)
    except ModuleNotFoundError as error:
        if error.name is None or not app.startswith(error.name):
            raise
        spec = None
    if spec is None:
        name = app.partition(":")[0].removesuffix(".py").replace("/", ".")
        hint = "is --app right, and the folder?" if name == app else f"did you mean {name!r}?"
        raise DeclarationError(f"there is no module {app!r} to import; {hint}")
    module = importlib.import_module(app)
    if hasattr(module, "__path__"):
        for name in ("queues", "workers"):
            load_submodule(app, name)
    return module


def load_configured() -> None:
    """Imports the application that the settings name, if they name one."""
    app = settings().app
    if app is not None:
        load(app)


def load_submodule(package: str, name: str) -> None:
    """Imports ``package.name`` if it exists. If it is a package, also imports every module in it."""
    full = f"{package}.{name}"
    if importlib.util.find_spec(full) is None:
        return
    module = importlib.import_module(full)
    for submodule in pkgutil.iter_modules(getattr(module, "__path__", ())):
        importlib.import_module(f"{full}.{submodule.name}")
