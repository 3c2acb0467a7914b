"""A shop that has every bundled app. ``tests/processors/all_apps.py`` starts it, and supplies its addresses."""

import json
import os

SECRET_KEY = "for tests"
INSTALLED_APPS = [
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.sessions",
    "postroom.django",
    "postroom.processors.activity",
    "postroom.processors.email",
    "postroom.processors.errors",
    "postroom.processors.inbound_mail",
    "postroom.processors.presence",
    "postroom.processors.push",
    "postroom.processors.slow_queries",
    "postroom.processors.tasks",
    "shop",
]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"

# The default backend is Django's, so the errors app talks to the mail server itself. The shop names the queued one.
EMAIL_HOST = "127.0.0.1"
ERRORS_MAIL_TO = ["ops@example.com"]
INBOUND_MAIL = {"shop.Order": "shop.workers.receive_answer"}
INBOUND_MAIL_DOMAIN = "reply.example.com"
PRESENCE_AUDIENCES = "shop.workers.who_sees"
PUSH_CONTACT = "mailto:ops@example.com"
TASKS = {
    "default": {"BACKEND": "postroom.processors.tasks.PostroomBackend"},
    "one_at_a_time": {"BACKEND": "postroom.processors.tasks.PostroomBackend", "OPTIONS": {"limit": 1}},
}

globals().update(json.loads(os.environ["PROJECT_SETTINGS"]))
