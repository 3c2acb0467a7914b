"""The test project's settings. Values that differ between test runs come from the environment."""

import importlib
import json
import os
import sys
from pathlib import Path

if "mysqlclient" not in os.environ.get("POSTROOM_TEST_DRIVERS", ""):
    importlib.import_module("pymysql").install_as_MySQLdb()
if "psycopg2" in os.environ.get("POSTROOM_TEST_DRIVERS", ""):
    sys.modules["psycopg"] = None  # type: ignore[assignment] # Django would prefer it

BASE_DIR = Path(os.environ.get("PROJECT_DATA", Path(__file__).parent.parent))
SECRET_KEY = "for tests"
ALLOWED_HOSTS = ["*"]
ROOT_URLCONF = os.environ.get("PROJECT_URLS", "conf.urls")
INSTALLED_APPS = ["postroom.django", "guests", *os.environ.get("PROJECT_APPS", "").split()]
MIDDLEWARE: list[str] = []
USE_TZ = True


def _database(name: str) -> dict[str, object]:
    return {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": BASE_DIR / f"{name}.db",
        # A file in tests too: Django never closes a database in memory.
        "TEST": {"NAME": BASE_DIR / f"test-{name}.db"},
        "CONN_MAX_AGE": int(os.environ.get("PROJECT_CONN_MAX_AGE", "0")),
        "OPTIONS": {"timeout": 20, "init_command": "PRAGMA journal_mode=wal", "transaction_mode": "IMMEDIATE"},
    }


DATABASES = {"default": _database("default"), "other": _database("other")}
DATABASES |= json.loads(os.environ.get("PROJECT_DATABASES", "{}"))  # what the fixture `database` gives, by alias
DATABASE_ROUTERS = [importlib.import_module(name) for name in os.environ.get("PROJECT_ROUTERS", "").split()]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"

POSTROOM = {"BROKER": os.environ.get("PROJECT_BROKER", "sqlite:///postroom.db"), "PUBLISH_TIMEOUT": 10}
