"""A project that has the same functions in every API. The tests and their worker share the files in PROJECT_DATA."""

import os
from pathlib import Path

DATA = Path(os.environ["PROJECT_DATA"])

SECRET_KEY = "for tests"
ALLOWED_HOSTS = ["*"]
ROOT_URLCONF = "shop.urls"
INSTALLED_APPS = [
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.sessions",
    "postroom.django",
    "postroom.processors.tasks",
    "shop",
]
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
]
TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True}]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": DATA / "shop.db",
        "OPTIONS": {"transaction_mode": "IMMEDIATE", "init_command": "PRAGMA journal_mode=WAL", "timeout": 20},
    }
}
STATIC_URL = "static/"
TIME_ZONE = "UTC"

POSTROOM = {"BROKER": "memory://", "CELERY": "shop.celery_tasks:app"}
TASKS = {
    "default": {
        "BACKEND": "postroom.processors.tasks.PostroomBackend",
        "OPTIONS": {"backoff": 0, "queue_per_task": False},
    },
    "own": {"BACKEND": "postroom.processors.tasks.PostroomBackend", "OPTIONS": {"backoff": 0}},
}
