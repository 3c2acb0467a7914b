"""A Django project that only counts page views."""

from testbed.apps.database_settings import DATABASES, SECRET_KEY, TIME_ZONE, USE_TZ

__all__ = ["DATABASES", "INSTALLED_APPS", "SECRET_KEY", "TIME_ZONE", "USE_TZ"]
INSTALLED_APPS = ["postroom.django", "postroom.processors.activity"]
