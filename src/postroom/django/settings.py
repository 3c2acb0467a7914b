"""What Postroom reads from Django's settings: ``POSTROOM``, and the defaults for live events."""

from collections.abc import Mapping

from django.conf import settings

from postroom.base.pasted_settings import strip_invisible
from postroom.base.settings import SETTINGS
from postroom.errors import SettingsError, did_you_mean
from postroom.extend import ApplicationDatabase, current

from .base_dir import base_dir

# Not these two: the application is the project, and the outbox is in DATABASES.
KEYS = tuple(name.upper() for name in SETTINGS if name not in ("app", "outbox"))


def take_settings(database: ApplicationDatabase | None = None) -> None:
    """Validates the keys of ``POSTROOM``, and applies it with ``database`` as the application's database. Relative
    paths start at BASE_DIR. Raises SettingsError."""
    postroom_settings = getattr(settings, "POSTROOM", {})
    if not isinstance(postroom_settings, Mapping):
        raise SettingsError(
            f'POSTROOM in settings must be a dict such as {{"BROKER": "…"}}, not {type(postroom_settings)}'
        )
    for key in postroom_settings:
        if key not in KEYS:
            raise SettingsError(f"unknown key {key!r} of POSTROOM in settings{did_you_mean(str(key).upper(), KEYS)}")
    current().configuration.use(
        {**postroom_settings, **_build_live_defaults(postroom_settings)},
        base_dir(postroom_settings),
        "POSTROOM in settings",
        database,
    )


def _build_live_defaults(given: Mapping[str, object]) -> dict[str, object]:
    """Returns the defaults for live events, from Django's settings. With DEBUG, browsers connect to the live server
    itself, which ``postroom run`` starts; otherwise the web server proxies them."""
    if given.get("LIVE_AUDIENCES") is None and not current().configuration.is_overridden("live_audiences"):
        return {}
    url = strip_invisible(str(given.get("LIVE_URL") or ""))
    if not url:
        url = ":8001/live/" if settings.DEBUG else "/live/"
    return {"LIVE_URL": url, "LIVE_SECRET": given.get("LIVE_SECRET") or settings.SECRET_KEY}
