"""A project with every bundled app, behind the router that the variable LAYOUT names."""

import json
import os
import pkgutil

import django

from postroom import processors

LAYOUT = os.environ["LAYOUT"]
BUNDLED = [
    "postroom.django.schedules",
    *(f"postroom.processors.{app.name}" for app in pkgutil.iter_modules(processors.__path__) if app.ispkg),
]
ROUTED = set(BUNDLED)
if LAYOUT == "migrated-app-by-app":
    ROUTED.remove("postroom.processors.tasks")  # Its enqueue says that the allowed outbox must be created.


class Replica:
    """The layout of Django's manual, without a default database. The replica lags so far that it has no tables."""

    has_caught_up = False

    def db_for_read(self, model, **hints):
        return "first" if Replica.has_caught_up else "second"

    def db_for_write(self, model, **hints):
        return "first"

    def allow_relation(self, *rows, **hints):
        return True

    def allow_migrate(self, db, app_label, **hints):
        return db == "first"


class SecondDatabase:
    """Sends the bundled apps to the second database, and has no opinion about an operation without a model."""

    def db_for_write(self, model, **hints):
        is_ours = model._meta.app_label == "postroom" and LAYOUT == "second-database"
        return "second" if is_ours or model._meta.app_config.name in ROUTED else "default"

    db_for_read = db_for_write

    def allow_migrate(self, db, app_label, model_name=None, **hints):
        if model_name is None or (app_label == "postroom" and LAYOUT != "second-database-without-inbox"):
            return None
        return (db == "second") == (django.apps.apps.get_app_config(app_label).name in ROUTED)


_first, _second = json.loads(os.environ["PROJECT_DATABASES"])
if LAYOUT == "replica":
    DATABASES = {"default": {}, "first": _first, "second": _second}
    DATABASE_ROUTERS = [Replica()]
else:
    DATABASES = {"default": _first, "second": _second}
    DATABASE_ROUTERS = [SecondDatabase()]

SECRET_KEY = "for tests"
ALLOWED_HOSTS = ["*"]
INSTALLED_APPS = [
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.sessions",
    "postroom.django",
    *BUNDLED,
]
ROOT_URLCONF = "routed_app"
TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True}]
STATIC_URL = "static/"
SILENCED_SYSTEM_CHECKS = ["postroom.W004"]
POSTROOM = {"BROKER": "memory://"}
TASKS = {"default": {"BACKEND": "postroom.processors.tasks.PostroomBackend"}}
EMAIL_BACKEND = "postroom.processors.email.EmailBackend"
EMAIL_QUEUE_BACKEND = "django.core.mail.backends.locmem.EmailBackend"
EMAIL_UNSUBSCRIBE_URL = "https://example.com/unsubscribe/"
ERRORS_MAIL_TO = ["admin@example.com"]
INBOUND_MAIL = {"postroom_schedules.Schedule": "routed_app.receive"}
INBOUND_MAIL_DOMAIN = "reply.example.com"
PRESENCE_AUDIENCES = "routed_app.audiences"
