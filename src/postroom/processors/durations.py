"""Reads the durations in the processors' settings."""

from typing import Final

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured

from postroom.extend import DURATION_FORMS, setting_in_seconds

DAY: Final = 86400.0


def seconds_of_setting(name: str, default: float, unit: float = 1.0) -> float:
    """Returns a Django setting in seconds. If it is a number, it counts in ``unit`` seconds, as ``default`` does.
    Raises ImproperlyConfigured."""
    value = getattr(settings, name, default)
    seconds = setting_in_seconds(value, unit)
    if seconds is None:
        forms = 'a number of days or a duration such as "12h" or "30d"' if unit == DAY else DURATION_FORMS
        raise ImproperlyConfigured(f"The setting {name} is {value!r}: give {forms}")
    return seconds
