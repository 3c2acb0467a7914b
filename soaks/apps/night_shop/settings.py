"""The shop's settings. The addresses of alerts, the dashboard and the live server come from the environment."""

from testbed.apps.database_settings import *  # noqa: F403

SECRET_KEY = "for the soak night, which needs 32 characters"
ALLOWED_HOSTS = ["127.0.0.1", "localhost"]
ROOT_URLCONF = "soaks.apps.night_shop.site"
INSTALLED_APPS = [
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.staticfiles",
    "postroom.django",
    "postroom.django.schedules",
    "soaks.apps.night_shop",
]
MIDDLEWARE = ["soaks.apps.night_shop.site.signed_in"]
TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True}]
STATIC_URL = "static/"
POSTROOM = {"BROKER": "database", "LIVE_AUDIENCES": "soaks.apps.night_shop.site.audiences"}
