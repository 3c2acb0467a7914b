"""The chat as in production: without DEBUG, which runs a second query for each one to log it, and with connections to
the database that stay open."""

from chat.settings import *  # type: ignore[import-not-found]  # noqa: F403
from chat.settings import DATABASES

DEBUG = False
DATABASES["default"]["CONN_MAX_AGE"] = 60
