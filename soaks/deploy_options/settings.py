"""The application uses Django, because ``once`` and ``using`` need databases."""

import os

SECRET_KEY = "only for this soak"
USE_TZ = True
INSTALLED_APPS = ["postroom.django", "soaks.deploy_options"]
DATABASES = {
    alias: {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": f"{os.environ['SCENE_FOLDER']}/{alias}.db",
        "OPTIONS": {"timeout": 30, "transaction_mode": "IMMEDIATE"},
    }
    for alias in ("default", "other")
}
