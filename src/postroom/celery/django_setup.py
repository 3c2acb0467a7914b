"""Loads a Django project's settings in a process that uses only its Celery application."""

import os
import sys

lazy import django
lazy from django.apps import apps

from postroom.extend import current


def apply_settings() -> None:
    """Calls ``django.setup()`` if this process belongs to a Django project and has not called it, as with
    ``celery call`` and scripts. Without the project's settings, tasks would go to the default broker."""
    if current().database is not None or not os.environ.get("DJANGO_SETTINGS_MODULE") or "django" not in sys.modules:
        return
    if not apps.ready and not apps.loading:
        django.setup()
