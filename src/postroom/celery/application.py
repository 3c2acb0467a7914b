"""Finds the Celery application that the setting ``celery`` names, and assigns a handler to its queues."""

from functools import cache

from celery import Celery, _state
from celery.app.utils import find_app

from postroom.errors import SettingsError
from postroom.extend import current

from .extension import CeleryExtension
from .loaded_app import loaded_app


def load(name: str) -> None:
    """Imports the application and its tasks, and declares their queues. Further calls do nothing. Raises
    SettingsError, and whatever the imports raise."""
    extensions = current().extensions
    if any(isinstance(installed, CeleryExtension) for installed in extensions.installed):
        return
    app = _import_app(name)
    extension = CeleryExtension(app)
    extensions.install(extension)  # first, because Celery runs Django's checks, which call this function
    try:
        app.loader.import_default_modules()
        current().lazy_imports.resolve(name)
        app.finalize(auto=True)
        if not extensions.awaits_startup:  # whose signals may still change the settings
            extension.attach()
    except BaseException:
        extensions.installed.remove(extension)
        raise


def publishing_app() -> Celery:
    """Returns the application that the setting ``celery`` names, or else Celery's current one. It is imported only if
    this process has none. Kombu does not tell a transport which application publishes."""
    name = current().configuration.celery()
    if name is None:
        return _state.get_current_app()
    return loaded_app(name) or _import_app_once(name)


@cache
def _import_app_once(name: str) -> Celery:
    """Remembers the application, because every publish asks for it."""
    return _import_app(name)


def _import_app(name: str) -> Celery:
    """Imports and returns the application that ``celery -A NAME`` would use. Raises SettingsError."""
    advice = 'give what follows "celery -A", such as "proj.celery:app"'
    try:
        app = find_app(name)
    except (ModuleNotFoundError, AttributeError) as error:
        missing = error.name or ""
        if missing not in (*name.replace(":", ".").split("."), name.partition(":")[0], "celery"):
            raise
        raise SettingsError(f"the setting celery is {name!r}, but {error}: {advice}") from None
    if not isinstance(app, Celery):
        raise SettingsError(f"the setting celery is {name!r}, which is not a Celery application: {advice}")
    return app
