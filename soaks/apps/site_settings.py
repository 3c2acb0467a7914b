"""Settings of ``soaks.apps.site``. SITE_DATABASE: the default of Django's DATABASES, as JSON."""

import json
import os

SECRET_KEY = "for a soak"
ALLOWED_HOSTS = ["*"]
ROOT_URLCONF = "soaks.apps.site"
INSTALLED_APPS = ["postroom.django"]
MIDDLEWARE = ["django.middleware.common.CommonMiddleware"]
USE_TZ = True
DATABASES = {"default": {**json.loads(os.environ["SITE_DATABASE"]), "CONN_MAX_AGE": None}}
