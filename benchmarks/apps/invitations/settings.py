"""The ways ``loop``, ``bulk`` and ``each`` send with Postroom's email app, and the others with Django's backend."""

import os

SECRET_KEY = "for benchmarks"
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": f"{os.environ['SCENE_FOLDER']}/site.db",
        "OPTIONS": {"timeout": 20, "transaction_mode": "IMMEDIATE"},
    }
}
EMAIL_HOST = "127.0.0.1"
EMAIL_PORT = int(os.environ["MAIL_PORT"])

if os.environ["WAY"] in ("loop", "bulk", "each"):
    INSTALLED_APPS = ["postroom.django", "postroom.processors.email", "benchmarks.apps.invitations"]
    EMAIL_BACKEND = "postroom.processors.email.EmailBackend"
elif os.environ["WAY"] == "job":
    INSTALLED_APPS = ["postroom.django", "benchmarks.apps.invitations"]
