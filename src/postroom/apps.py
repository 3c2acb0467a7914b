"""Rejects ``"postroom"`` in Django's INSTALLED_APPS, where it would provide no commands and no outbox."""

from types import ModuleType
from typing import Never

from django.apps import AppConfig
from django.core.exceptions import ImproperlyConfigured


class WrongConfig(AppConfig):
    """Raises an error that names the right app."""

    name = "postroom"

    def __init__(self, app_name: str, app_module: ModuleType | None) -> Never:
        raise ImproperlyConfigured('"postroom" is not a Django app: add "postroom.django" to INSTALLED_APPS')
