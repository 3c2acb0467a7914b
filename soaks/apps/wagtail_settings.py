"""The settings of a new Wagtail project, and what Postroom's page about Django's tasks adds."""

from site_.settings.dev import *  # noqa: F403

from postroom import RetryRule

INSTALLED_APPS += ["postroom.django", "postroom.processors.tasks"]  # noqa: F405
DATABASES["default"]["OPTIONS"] = {  # noqa: F405
    "transaction_mode": "IMMEDIATE",
    "init_command": "PRAGMA journal_mode=WAL; PRAGMA synchronous=NORMAL",
    "timeout": 30,
}
TASKS = {
    "default": {
        "BACKEND": "postroom.processors.tasks.PostroomBackend",
        "OPTIONS": {"retry_rules": {"django.core.exceptions.ObjectDoesNotExist": RetryRule(drop=True)}},
    }
}
