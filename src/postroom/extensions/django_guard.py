"""Refuses the broker in a Django project that lacks the app ``postroom.django``.

This module is not part of that app, because it has to work exactly when the app is missing.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from postroom.base.settings import Settings
from postroom.base.system.libraries import imported
from postroom.errors import SettingsError
from postroom.extend import Extension

if TYPE_CHECKING:
    from postroom.extend import Broker


class DjangoGuard(Extension):
    """Checks the broker's settings in any process that has imported Django."""

    def on_connect(self, settings: Settings, broker: Broker) -> None:
        """Raises SettingsError if ``postroom.django`` is not installed, although the project has the setting
        ``POSTROOM`` or would use the default broker."""
        apps = getattr(imported("django.apps"), "apps", None)
        if apps is None or not apps.ready or apps.is_installed("postroom.django"):
            return
        if settings.sources["broker"] == "default" or hasattr(import_module("django.conf").settings, "POSTROOM"):
            raise SettingsError(
                '"postroom.django" is not in INSTALLED_APPS: add it, or the setting POSTROOM and your '
                "transactions would be ignored"
            )
