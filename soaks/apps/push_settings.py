"""A Django project that only sends notifications. The settings of the push services come from the environment."""

import json
import os

SECRET_KEY = "for benchmarks"
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "postroom.django", "postroom.processors.push"]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": f"{os.environ['SCENE_FOLDER']}/site.db",
        "OPTIONS": {"timeout": 20, "transaction_mode": "IMMEDIATE", "init_command": "PRAGMA journal_mode=WAL"},
    }
}
USE_TZ = True
globals().update(json.loads(os.environ["PUSH_SETTINGS"]))
