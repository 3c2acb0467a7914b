"""A Django project that only collects errors. Mails are files in the scene's folder."""

import os
from pathlib import Path

SECRET_KEY = "for a soak"
USE_TZ = True
INSTALLED_APPS = ["postroom.django", "postroom.processors.errors"]
FOLDER = Path(os.environ["SCENE_FOLDER"])
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": FOLDER / "site.db",
        "OPTIONS": {"transaction_mode": "IMMEDIATE", "timeout": 20},
    }
}
EMAIL_BACKEND = "django.core.mail.backends.filebased.EmailBackend"
EMAIL_FILE_PATH = FOLDER / "mails"
ERRORS_MAIL_TO = ["ops@example.com"]
