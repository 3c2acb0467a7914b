import logging
import os
from pathlib import Path

import sentry_sdk
from sentry_sdk.integrations.django import DjangoIntegration
from sentry_sdk.integrations.logging import LoggingIntegration

from postroom.processors.errors.transport import QueueTransport

from .markers import marker

FOLDER = Path(os.environ["STAGE_FOLDER"])

SECRET_KEY = "for tests"
INSTALLED_APPS = ["postroom.django", "postroom.processors.email", "postroom.processors.errors", "tests.apps.marked"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": FOLDER / "site.db"}}
POSTROOM = {"BROKER": os.environ["POSTROOM_BROKER"]}
MAILERS = {
    "default": {"BACKEND": "postroom.processors.email.EmailBackend"},
    "smtp": {
        "OPTIONS": {
            "host": "127.0.0.1",
            "port": int(os.environ["SMTP_PORT"]),
            "username": "shop",
            "password": marker("setting"),
        }
    },
}
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"file": {"class": "logging.FileHandler", "filename": FOLDER / "own.log", "level": "ERROR"}},
    "loggers": {"shop": {"handlers": ["file"]}, "postroom": {"handlers": ["file"]}},
}


class AlsoToFile(QueueTransport):
    def capture_envelope(self, envelope) -> None:
        with (FOLDER / "sentry").open("ab", buffering=0) as file:
            file.write(envelope.serialize())
        super().capture_envelope(envelope)


sentry_sdk.init(
    transport=AlsoToFile(),
    auto_enabling_integrations=False,
    integrations=[DjangoIntegration(), LoggingIntegration(level=logging.INFO, event_level=logging.ERROR)],
)
