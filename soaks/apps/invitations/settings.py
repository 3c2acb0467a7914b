"""It only sends mails. The mail server's port and its longest silence come from the environment."""

import os

SECRET_KEY = "for benchmarks"
INSTALLED_APPS = ["postroom.django", "postroom.processors.email", "soaks.apps.invitations"]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": f"{os.environ['SCENE_FOLDER']}/site.db",
        "OPTIONS": {"timeout": 20, "transaction_mode": "IMMEDIATE", "init_command": "PRAGMA journal_mode=WAL"},
    }
}
USE_TZ = True

EMAIL_BACKEND = "postroom.processors.email.EmailBackend"
EMAIL_HOST = "127.0.0.1"
EMAIL_PORT = int(os.environ["MAIL_PORT"])
EMAIL_TIMEOUT = float(os.environ["MAIL_TIMEOUT"])
