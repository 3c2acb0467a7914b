"""Django settings that several applications share. The database comes from the environment, as an entry of DATABASES
in JSON; so does another broker."""

import json
import os

import pymysql

pymysql.install_as_MySQLdb()

SECRET_KEY = "for benchmarks"
DATABASES = {"default": {"CONN_MAX_AGE": 60, **json.loads(os.environ["SHOP_DATABASE"])}}
POSTROOM = {"BROKER": "database"}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
TIME_ZONE = "UTC"
USE_TZ = True
