"""The Django project of the rounds with Django's tasks, flows or mail. Its database is the same for every broker."""

import json
import os

from . import OPTIONS, PLAN

SECRET_KEY = "for soaks"
INSTALLED_APPS = ["postroom.django", "shop"]
DATABASES = {"default": json.loads(os.environ["CALM_DATABASE"])}

if PLAN.api == "django":
    INSTALLED_APPS += ["postroom.processors.tasks"]
    TASKS = {
        "default": {
            "BACKEND": "postroom.processors.tasks.PostroomBackend",
            "OPTIONS": OPTIONS,
        }
    }
elif PLAN.api == "mail":
    INSTALLED_APPS += ["postroom.processors.email"]
    EMAIL_BACKEND = "postroom.processors.email.EmailBackend"
    EMAIL_HOST = "127.0.0.1"
    EMAIL_PORT = int(os.environ["MAIL_PORT"])
    if PLAN.slots is not None:
        EMAIL_QUEUE_CONNECTIONS = PLAN.slots
