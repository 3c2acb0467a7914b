"""Django settings that several applications share. SHOP_DATABASE holds an entry of DATABASES as JSON. That database
is also the broker, unless the environment names another."""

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
