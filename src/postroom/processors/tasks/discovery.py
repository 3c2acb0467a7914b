"""Finds the modules whose tasks may have queues of their own.

The answer depends on the settings and the source, and never on what a process has imported, so that web servers and
workers agree.
"""

import re
from functools import cache
from typing import Final

from django.apps import apps

_TASKS_API: Final = re.compile(r"\bdjango[._]tasks\b|\bfrom django import .*\btasks\b")


def task_modules() -> list[str]:
    """Returns the task modules of all installed apps."""
    return [module for package in _packages() for module in _modules_in(package)]


@cache
def is_task_module(module: str) -> bool:
    """Returns whether the module is one of ``task_modules``, without reading those of other apps."""
    return any(module in _modules_in(package) for package in _packages() if module.startswith(package))


def _packages() -> list[str]:
    return [f"{app.name}.tasks" for app in apps.get_app_configs()]


@cache
def _modules_in(package: str) -> list[str]:
    """Returns those modules at or below ``package`` that mention Django's tasks. The others may belong to another
    task queue, and must not be imported."""
    from postroom.django.toolkit import Sources  # Most processes never read source.

    root = Sources().find(package)
    if root is None:
        return []
    modules = [root, *root.descendants(with_folders=True)]
    return [module.name for module in modules if _TASKS_API.search(module.text)]
