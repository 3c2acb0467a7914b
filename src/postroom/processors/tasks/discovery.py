"""Finds the modules whose tasks may have queues of their own.

The answer depends on the settings and the names of files, and never on what a process has imported, so that web
servers and workers agree.
"""

from functools import cache
from importlib import import_module

from django.apps import apps

from postroom.base.system.submodules import find_submodules
from postroom.django.discovery import import_app_module

from .options import defined_task


def task_modules() -> list[str]:
    """Imports the task modules of all installed apps, and returns their names."""
    modules = [module for app in apps.get_app_configs() for module in _modules_of(app.name)]
    return [module for module in modules if import_app_module(module)]


@cache
def is_task_module(module: str) -> bool:
    """Returns whether the module is a task module, without listing those of other apps."""
    return any(module in _modules_of(app.name) for app in apps.get_app_configs() if module.startswith(app.name))


def task_paths() -> list[str]:
    """Imports the task modules, and returns the dotted paths of their tasks."""
    paths = [f"{module}.{name}" for module in task_modules() for name in list(vars(import_module(module)))]
    return list(filter(defined_task, paths))


def task_packages() -> list[str]:
    """Returns the name of each installed app's module ``tasks``, whether or not it exists."""
    return [f"{app.name}.tasks" for app in apps.get_app_configs()]


@cache
def _modules_of(app: str) -> list[str]:
    return find_submodules(app, "tasks")
