"""The chat's settings as in production. Database connections are persistent, and DEBUG is off, because it runs an
extra query to log each query."""

from chat.settings import *  # type: ignore[import-not-found]  # noqa: F403
from chat.settings import DATABASES

DEBUG = False
DATABASES["default"]["CONN_MAX_AGE"] = 60
