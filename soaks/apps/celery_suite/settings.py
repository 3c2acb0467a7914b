"""The settings of both the tests and the consumers."""

import sys

from celery.app.backends import BACKEND_ALIASES

import postroom.celery  # noqa: F401 - the entry point does this where Postroom is installed

from . import side_channel

# Many tests skip themselves unless the URL of the result backend begins with "redis". This is Postroom's backend
# under such a name, so that they run.
BACKEND = "redis-is-not-used-postroom"
BACKEND_ALIASES[BACKEND] = "postroom.celery.backend:Backend"
sys.modules["redis"] = side_channel

SETTINGS = {
    "broker_url": "postroom://",
    "result_backend": f"{BACKEND}://",
    "result_extended": True,
    "task_create_missing_queues": False,
}
