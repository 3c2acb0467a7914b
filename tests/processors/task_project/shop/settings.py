"""A project whose tasks have their own queues, unless PROJECT_SHARED_QUEUES is set."""

import os

SECRET_KEY = "for tests"
INSTALLED_APPS = ["postroom.django", "postroom.django.schedules", "postroom.processors.tasks", "shop"]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": os.environ.get("PROJECT_DATABASE", ":memory:"),
        "OPTIONS": {"transaction_mode": "IMMEDIATE", "timeout": 20},
    }
}
POSTROOM = {"BROKER": "memory://"}

QUEUE_PER_TASK = "PROJECT_SHARED_QUEUES" not in os.environ
TASKS = {
    "default": {
        "BACKEND": "postroom.processors.tasks.PostroomBackend",
        "QUEUES": ["default", "gpu"],
        "OPTIONS": {} if QUEUE_PER_TASK else {"queue_per_task": False},
    },
    "shared": {"BACKEND": "postroom.processors.tasks.PostroomBackend", "OPTIONS": {"queue_per_task": False}},
    "eager": {"BACKEND": "postroom.processors.tasks.EagerBackend"},
}
