"""Imports the modules in which the installed apps may have jobs."""

import logging

from django.conf import settings

from postroom.errors import PostroomError
from postroom.extend import current, import_job_module, is_own_package

log = logging.getLogger("postroom")

_skipped: set[str] = set()


def import_app_module(name: str) -> bool:
    """Imports one of an app's ``job_modules``, and returns whether that has succeeded. Only a library's module may
    fail without an exception: it often serves an optional task queue, and the project cannot correct it."""
    if name in _skipped:
        return False
    try:
        import_job_module(name)
    except Exception as error:
        if isinstance(error, PostroomError) or is_project_module(name):
            raise
        _skipped.add(name)
        log.info("skipped %s, which belongs to a library and cannot be imported: %r", name, error)
        return False
    return True


def resolve_lazy_imports() -> None:
    """Imports the project's modules that have been imported lazily so far. Their exceptions pass through."""
    current().lazy_imports.resolve(settings.SETTINGS_MODULE or "")


def is_project_module(name: str) -> bool:
    """Returns whether a module belongs to the project. That may be installed like a library, so the package of its
    settings counts too."""
    package = name.partition(".")[0]
    return is_own_package(package) or package == str(settings.SETTINGS_MODULE).partition(".")[0]
