"""Finds the Celery application of a publishing process without importing anything.

The module that the setting ``celery`` names may exist only for the worker, and call the project's factory. Importing
it in a web process would build a second application, which would replace the first as Celery's current one.
"""

import sys
from functools import cache
from types import ModuleType

from celery import Celery, _state
from celery.app.utils import find_app


def loaded_app(name: str) -> Celery | None:
    """Returns the application with this name if it is imported, or else one that this process has built in its place.
    Returns None if there is neither."""
    try:
        named = _find_imported(name)
    except ImportError, AttributeError:
        # An application that was built on another thread need not be the current one.
        return next(filter(_is_the_projects, (_state.get_current_app(), *_state._get_active_apps())), None)
    return named if isinstance(named, Celery) else None


@cache
def _find_imported(name: str) -> object:
    return find_app(name, imp=_imported)


def _imported(name: str, package: str | None = None) -> ModuleType:
    if name not in sys.modules:
        raise ModuleNotFoundError(name)
    return sys.modules[name]


def _is_the_projects(app: Celery) -> bool:
    """Returns whether the application can stand for the named one. Celery's fallback application cannot, nor can a
    bare client for ``send_task``, because they do not know the project's queues and task options."""
    if app.main == "default" or "postroom://" not in str(app.conf.broker_write_url):
        return False
    return app is _state.default_app or any(not name.startswith("celery.") for name in app.tasks)
