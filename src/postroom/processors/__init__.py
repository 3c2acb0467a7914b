"""The bundled processors, each a Django app. Like any application, they use only Postroom's public interface.

A processor with tables has a module ``keep``. Its ``expired()`` only names the rows that a chore then deletes, and
its ``erase(value, delete)`` lets ``postroom erase`` reach them.
"""

from importlib import import_module
from typing import Any

try:
    from django.apps import apps
    from django.utils.module_loading import module_has_submodule
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        f"the bundled apps need Django: pip install 'postroom[django]' ({error})", name=error.name
    ) from None


def forget(user: Any) -> None:
    """Deletes what the installed processors have stored about a user. Call it before you delete the user's row,
    because some of them need the e-mail address."""
    for app in apps.get_app_configs():
        if app.name.startswith(f"{__name__}.") and module_has_submodule(app.module, "keep"):
            getattr(import_module(f"{app.name}.keep"), "forget", lambda _: None)(user)
