"""Finds the modules whose tasks may have queues of their own.

The answer depends on the settings and the source, and never on what a process has imported, so that web servers and
workers agree.
"""

import re
from functools import cache
from typing import Final

from django.apps import apps

_TASKS_API: Final = re.compile(r"\bdjango[._]tasks\b|\bfrom django import .*\btasks\b")
_FUNCTION: Final = re.compile(r"^(?:async )?def (\w+)", re.MULTILINE)


def task_modules() -> list[str]:
    """Returns the task modules of all installed apps."""
    return [module for package in task_packages() for module in _modules_in(package)]


@cache
def is_task_module(module: str) -> bool:
    """Returns whether the module is one of ``task_modules``, without reading those of other apps."""
    return any(module in _modules_in(package) for package in task_packages() if module.startswith(package))


def function_paths() -> list[str]:
    """Returns the dotted paths of the functions in the task modules, without importing them."""
    return [
        f"{module}.{function}"
        for package in task_packages()
        for module, functions in _modules_in(package).items()
        for function in functions
    ]


def task_packages() -> list[str]:
    """Returns the name of each installed app's module ``tasks``, whether or not it exists."""
    return [f"{app.name}.tasks" for app in apps.get_app_configs()]


@cache
def _modules_in(package: str) -> dict[str, list[str]]:
    """Returns those modules at or below ``package`` that mention Django's tasks, each with the names of its
    functions. The others may belong to another task queue, and must not be imported."""
    from postroom.base.system.module_source import Sources  # Most processes never read source.

    root = Sources().find(package)
    if root is None:
        return {}
    modules = [root, *root.descendants(with_folders=True)]
    return {module.name: _FUNCTION.findall(module.text) for module in modules if _TASKS_API.search(module.text)}
