"""The settings that ``startproject`` has written to the scene's folder, on PostgreSQL and without ``DEBUG``.

ORDERS_SETTINGS has a contender's own settings as JSON. ``SYSTEM`` and ``QUEUES`` among them choose what this
application declares, and ``APP`` installs another application instead.
"""

import json
import os
import sys

sys.path.append(os.environ["SCENE_FOLDER"])

from site_.settings import *  # noqa: F403

_own = json.loads(os.environ["ORDERS_SETTINGS"])
DEBUG = False
INSTALLED_APPS += [_own.pop("APP", "benchmarks.apps.orders"), *_own.pop("INSTALLED_APPS", ())]  # noqa: F405
globals().update(_own)
if "CELERY" in _own["POSTROOM"]:
    import postroom.celery  # noqa: F401 - the peers' environment may be older than the entry point that does this
