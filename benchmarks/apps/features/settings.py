"""A Django project with logins, and with as many generated apps as the variable APPS says."""

import os

SECRET_KEY = "benchmark" * 6
ALLOWED_HOSTS = ["testserver"]
INSTALLED_APPS = [
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.sessions",
    "postroom.django",
    *(f"shop{app}" for app in range(int(os.environ.get("APPS", "0")))),
]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": f"{os.environ['SCENE_FOLDER']}/shop.db",
        "OPTIONS": {"transaction_mode": "IMMEDIATE"},
    }
}
POSTROOM = {"BROKER": os.environ["POSTROOM_BROKER"]}
