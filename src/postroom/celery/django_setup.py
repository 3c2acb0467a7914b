"""Loads a Django project's settings in a process that uses only its Celery application."""

import os
import sys

from postroom.extend import current


def apply_settings() -> None:
    """Sets Django up if this process belongs to a project and has not done so, as ``celery call`` and scripts have
    not. Without the project's settings, tasks would go to the default broker."""
    if current().database is None and os.environ.get("DJANGO_SETTINGS_MODULE") and "django" in sys.modules:
        import django
        from django.apps import apps

        if not apps.ready and not apps.loading:
            django.setup()
