"""A small project that uses the processors."""

import importlib
import json
import os

from postroom import RetryRule

SECRET_KEY = "for tests"
ALLOWED_HOSTS = ["*"]
ROOT_URLCONF = "site_.urls"
INSTALLED_APPS = [
    "django.contrib.admin",
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.messages",
    "django.contrib.sessions",
    "postroom.django",
    "postroom.django.schedules",
    "postroom.processors.email",
    "postroom.processors.inbound_mail",
    "postroom.processors.push",
    "postroom.processors.activity",
    "postroom.processors.errors",
    "postroom.processors.slow_queries",
    "postroom.processors.tasks",
]
MIDDLEWARE = [
    "postroom.processors.slow_queries.middleware.find_slow_queries",
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
    "postroom.django.live.live_events",
]
CONTEXT = [
    f"django.{name}"
    for name in (
        "template.context_processors.request",
        "contrib.auth.context_processors.auth",
        "contrib.messages.context_processors.messages",
    )
]
TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {"context_processors": CONTEXT},
    }
]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": os.environ.get("DATABASE", ":memory:")}}
if "PROJECT_DATABASES" in os.environ:  # what the fixture `database` gives, by alias
    if "mysqlclient" not in os.environ.get("POSTROOM_TEST_DRIVERS", ""):
        importlib.import_module("pymysql").install_as_MySQLdb()
    DATABASES = json.loads(os.environ["PROJECT_DATABASES"])
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]  # the others are slow on purpose
USE_TZ = True
STATIC_URL = "static/"

POSTROOM = {"BROKER": "memory://"}
ERRORS_KEY = "the-key"
EMAIL_HOST = "127.0.0.1"
EMAIL_UNSUBSCRIBE_URL = "https://example.com/unsubscribe/"

TASKS = {
    "default": {
        "BACKEND": "postroom.processors.tasks.PostroomBackend",
        "QUEUES": ["default", "reports"],
        "OPTIONS": {
            "max_attempts": 3,
            "backoff": 0.1,
            "retry_rules": {
                "django.core.exceptions.ObjectDoesNotExist": RetryRule(drop=True),
                "builtins.ConnectionError": RetryRule(max_attempts=4),
            },
        },
    },
    "unstored": {"BACKEND": "postroom.processors.tasks.PostroomBackend", "OPTIONS": {"keep_results": 0}},
    "eager": {"BACKEND": "postroom.processors.tasks.EagerBackend"},
}
