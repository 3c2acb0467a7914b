import json
import os

SECRET_KEY = "for a soak"
INSTALLED_APPS = ["postroom.django", "soaks.apps.scarce"]
DATABASES = {"default": json.loads(os.environ["DATABASE"])}
