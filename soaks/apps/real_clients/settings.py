import os

from testbed.apps.database_settings import *  # noqa: F403

INSTALLED_APPS = ["postroom.django", "soaks.apps.real_clients"]
CACHES = {"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": os.environ["CACHE_URL"]}}
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"file": {"class": "logging.FileHandler", "filename": os.devnull}},
    "loggers": {
        "shop": {"handlers": ["file"], "level": "INFO", "propagate": False},
        "httpx": {"level": "WARNING"},
    },
}
