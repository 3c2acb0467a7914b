"""A Django project as an application: ``--app django`` is short for this module. Importing it calls
``django.setup()``, if that is necessary, and imports the queues and handlers of every installed app.

Raises DeclarationError, and SettingsError if there are no settings or ``postroom.django`` is not installed.
Exceptions of the project's own code pass through."""

import os
from typing import TYPE_CHECKING

import django
from django.apps import apps
from django.conf import settings

from postroom.errors import SettingsError
from postroom.extend import current

from . import manage
from .apps import import_handlers
from .connections import keep_caches
lazy from .deployment import programs

if TYPE_CHECKING:
    from postroom.operate.deploy.plan import Programs

VARIABLE = "DJANGO_SETTINGS_MODULE"


def postroom_programs() -> Programs:
    """Returns how this project's programs are started, for ``postroom deploy``."""
    return programs()


def _set_up() -> None:
    name = os.environ.get(VARIABLE)
    if not name:
        raise SettingsError(f"{VARIABLE} is not set: set it to the project's settings module, or use manage.py")
    try:
        django.setup()
    except ModuleNotFoundError as error:
        # Only if the settings module itself is missing, not one that it imports.
        if settings.configured or error.name is None or not f"{name}.".startswith(f"{error.name}."):
            raise
        raise SettingsError(
            f"{VARIABLE} is {name!r}, and there is no module {error.name!r}; check the name and the working directory"
        ) from error


keep_caches()
if not apps.ready and not manage.repeat():
    _set_up()
if not apps.is_installed("postroom.django"):
    raise SettingsError('"postroom.django" is not in INSTALLED_APPS: add it')
current().registry.raise_collected()
import_handlers()
current().registry.raise_collected()
