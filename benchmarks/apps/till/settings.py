"""The shared settings, whose connections are kept: making one would hide what is compared."""

from testbed.apps.database_settings import DATABASES, DEFAULT_AUTO_FIELD, SECRET_KEY, TIME_ZONE, USE_TZ

__all__ = ["DATABASES", "DEFAULT_AUTO_FIELD", "INSTALLED_APPS", "SECRET_KEY", "TIME_ZONE", "USE_TZ"]
INSTALLED_APPS = ["postroom.django", "benchmarks.apps.till"]
