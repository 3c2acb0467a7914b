"""The database and the broker come from the environment."""

import json
import os

SECRET_KEY = "for soaks"
INSTALLED_APPS = ["postroom.django", "soaks.chaos.app"]
DATABASES = {"default": {"CONN_MAX_AGE": 60, "CONN_HEALTH_CHECKS": True, **json.loads(os.environ["CHAOS_DATABASE"])}}
POSTROOM = {"BROKER": "database", "PUBLISH_TIMEOUT": 30}  # so that only a fault makes a relay publish again
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
TIME_ZONE = "UTC"
USE_I18N = False

if DATABASES["default"]["ENGINE"].endswith("sqlite3"):
    DATABASES["default"]["OPTIONS"] = {
        "transaction_mode": "IMMEDIATE",
        "init_command": "PRAGMA journal_mode=WAL; PRAGMA synchronous=OFF",  # the machine itself does not crash
        "timeout": 20,
    }
elif DATABASES["default"]["ENGINE"].endswith("mysql"):
    import pymysql

    pymysql.install_as_MySQLdb()
else:
    DATABASES["default"]["DISABLE_SERVER_SIDE_CURSORS"] = True  # for PgBouncer
