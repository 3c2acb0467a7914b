"""What Postroom reads from Django's settings: ``POSTROOM``, and the defaults for live events."""

from collections.abc import Mapping
from contextlib import ExitStack
from typing import Any, Final

from django.conf import settings

from postroom.base.pasted_settings import strip_invisible
from postroom.base.settings import OVERRIDDEN_BROKER, SETTINGS
from postroom.errors import SettingsError, did_you_mean
from postroom.extend import ApplicationDatabase, current

from .base_dir import base_dir

# Not these two: the application is the project, and the outbox is in DATABASES.
KEYS = tuple(name.upper() for name in SETTINGS if name not in ("app", "outbox"))

SOURCE: Final = "POSTROOM in settings"

_project_brokers: set[str] = set()
"""The values of ``BROKER`` with which the project has been loaded."""

_overrides: list[ExitStack] = []
"""Restores the earlier settings for each ``override_settings`` of ``POSTROOM`` that is in effect, innermost last."""


def take_settings(database: ApplicationDatabase | None = None) -> None:
    """Validates the keys of ``POSTROOM``, and applies it with ``database`` as the application's database. Relative
    paths start at BASE_DIR. Raises SettingsError."""
    given = _read_settings()
    if not _overrides:
        _project_brokers.add(str(given.get("BROKER")))
    folder, former_folders = base_dir(given)
    current().configuration.use(given, folder, _source_of(given), database, former_dirs=former_folders)


def follow_override(setting: str, enter: bool = True, **_: object) -> None:
    """Applies an override of ``POSTROOM``, or restores the settings from before it. It receives Django's signal
    ``setting_changed``. Raises SettingsError for an unknown key."""
    if setting != "POSTROOM":
        return
    if enter:
        override = ExitStack()
        _overrides.append(override)  # Django also ends an override that has raised an exception.
        given = _read_settings()
        override.enter_context(current().configuration.temporarily(given, _source_of(given)))
    elif _overrides:
        _overrides.pop().close()


def _source_of(given: Mapping[str, object]) -> str:
    """Returns the name of the settings in messages. It also tells whether a test may use their broker."""
    broker = given.get("BROKER")
    return SOURCE if broker is None or str(broker) in _project_brokers else OVERRIDDEN_BROKER


def _read_settings() -> dict[str, Any]:
    """Returns ``POSTROOM`` with the defaults for live events. Raises SettingsError."""
    postroom_settings = getattr(settings, "POSTROOM", {})
    if not isinstance(postroom_settings, Mapping):
        raise SettingsError(
            f'POSTROOM in settings must be a dict such as {{"BROKER": "…"}}, not {type(postroom_settings)}'
        )
    for key in postroom_settings:
        if key not in KEYS:
            raise SettingsError(f"unknown key {key!r} of POSTROOM in settings{did_you_mean(str(key).upper(), KEYS)}")
    return {**postroom_settings, **_build_live_defaults(postroom_settings)}


def _build_live_defaults(given: Mapping[str, object]) -> dict[str, object]:
    """Returns the defaults for live events, from Django's settings. With DEBUG, browsers connect to the live server
    itself, which ``postroom run`` starts; otherwise the web server proxies them."""
    if given.get("LIVE_AUDIENCES") is None and not current().configuration.is_overridden("live_audiences"):
        return {}
    url = strip_invisible(str(given.get("LIVE_URL") or ""))
    if not url:
        url = ":8001/live/" if settings.DEBUG else "/live/"
    return {"LIVE_URL": url, "LIVE_SECRET": given.get("LIVE_SECRET") or settings.SECRET_KEY}
