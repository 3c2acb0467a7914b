"""A project with django-tenants. The public schema has the tables of ``shop`` too, so a job in the wrong schema finds
the wrong rows instead of failing."""

import json
import os

BASE_DIR = os.environ["PROJECT_DATA"]
SECRET_KEY = "not secret"
_BOTH = [
    "django.contrib.contenttypes",
    "django.contrib.auth",
    "django.contrib.sessions",
    "shop",
    "postroom.processors.activity",
    "postroom.processors.email",
    "postroom.processors.push",
]
_SHARED = [
    "django_tenants",
    "django.contrib.admin.apps.SimpleAdminConfig",
    "clients",
    "postroom.django",
    "postroom.django.schedules",
    "postroom.processors.inbound_mail",
    "postroom.processors.tasks",
]
SHARED_APPS = INSTALLED_APPS = _SHARED + _BOTH
TENANT_APPS = _BOTH
TENANT_MODEL = "clients.Client"
TENANT_DOMAIN_MODEL = "clients.Domain"
DATABASES = {"default": json.loads(os.environ["PROJECT_DATABASE"]) | {"ENGINE": "django_tenants.postgresql_backend"}}
DATABASE_ROUTERS = ["django_tenants.routers.TenantSyncRouter"]
SILENCED_SYSTEM_CHECKS = ["admin.E403", "admin.E406", "admin.E408", "admin.E409", "admin.E410"]

ALLOWED_HOSTS = ["*"]
ROOT_URLCONF = "shop.urls"
MIDDLEWARE = [
    "postroom.processors.activity.middleware.count_views",
    "django_tenants.middleware.main.TenantMainMiddleware",
]
TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True}]

POSTROOM = {"BROKER": os.environ.get("PROJECT_BROKER", "database"), "CELERY": "shop.celery"}
TASKS = {"default": {"BACKEND": "postroom.processors.tasks.PostroomBackend"}}
MAILERS = {"default": {"BACKEND": "django.core.mail.backends.locmem.EmailBackend"}}
EMAIL_UNSUBSCRIBE_URL = "http://public/unsubscribe/"
INBOUND_MAIL_DOMAIN = "reply.example.com"
INBOUND_MAIL = {"shop.Owner": "builtins.print", "clients.Client": "builtins.print"}
